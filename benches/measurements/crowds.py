"""What idle tenants and stalled clients cost the others."""

import resource
import shutil
import socket
import sqlite3
import time
from contextlib import ExitStack, closing
from functools import partial
from statistics import median

from litefs_tools.harness import report
from litefs_tools.harness.machines import Machine
from litefs_tools.harness.report import number
from litefs_tools.harness.waiting import LONG_PATIENCE, SHORT_PAUSE, wait_for

from .capped import MEMORY_MB, ROWS, anonymous_mb, peak_mb
from .clients import LARGE, PRIMARY, READ, WRITE, Clients, Site, together
from .cpu import WARM_COUNT, WARM_SECONDS, ask_at_pace, connect, shares, site_of
from .options import Options

PACE = 500
# The descriptors that an open tenant may cost the daemon, whose limit is that of this process.
FILES_PER_TENANT = 8
# The upkeep passes a database over once its checksums are saved, which it does every 30 s.
ASLEEP_SECONDS = 32
TENANT_ROUNDS = 9
# So many tenants have just been written. That is more than a token holds, which costs the most.
RECENT_COUNT = 20
STALLED_COUNT = 1000
BEHIND_COUNT = 20


def allow_many_files() -> None:
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))


def response_us(site: Site, method: str, pace: int) -> float:
    """Returns what a request costs the primary, without its idle share."""
    pids, link = [site.primary.process.child.pid], connect(site.port(PRIMARY))
    ask_at_pace(link, method, pace // 2, 0.5)
    idle = shares(pids, partial(time.sleep, 1))[0]
    return 1e6 * (shares(pids, partial(ask_at_pace, link, method, pace, 1))[0] - idle) / pace


def compare(one: Site, many: Site, method: str, pace: int) -> list[float]:
    """Measures both sites in turns. Returns the cost with many tenants, and its ratio to one."""
    rounds = [[response_us(it, method, pace) for it in (one, many)] for _ in range(TENANT_ROUNDS)]
    return [median(cost for _, cost in rounds), median(cost / base for base, cost in rounds)]


def tenants(options: Options) -> None:
    count = options.database_counts[-1]
    allow_many_files()
    columns = ["a read", "a read / with one", "a write", "a write / with one", "idle, % of a core"]
    report.table("The primary's CPU time for a response, µs", "tenants", *columns)
    with ExitStack() as stack:
        one, many = (stack.enter_context(site_of(options.litefs, db="*.db")) for _ in range(2))
        everyone = [node.process.child.pid for node in many.nodes]

        def row(name: str) -> None:
            for path in paths[:RECENT_COUNT]:
                with closing(sqlite3.connect(path)) as db:
                    db.execute(f"PRAGMA user_version = {int(time.monotonic())}")
            time.sleep(ASLEEP_SECONDS)
            wait_for(
                "rest",
                lambda: max(shares(everyone, partial(time.sleep, 2))) < 0.05,
                LONG_PATIENCE,
                pause=SHORT_PAUSE,
            )
            costs = [*compare(one, many, "GET", PACE), *compare(one, many, "POST", PACE // 5)]
            idle = shares([many.primary.process.child.pid], partial(time.sleep, 10))[0]
            report.row(name, *map(number, [*costs, 100 * idle]))

        for site in (one, many):
            ask_at_pace(connect(site.port(PRIMARY)), "GET", WARM_COUNT, WARM_SECONDS)
        with closing(sqlite3.connect(template := many.top / "template")) as db:
            db.execute("PRAGMA journal_mode = WAL")
        paths = [shutil.copyfile(template, many.primary.mount / f"{no}.db") for no in range(count)]
        for node in many.nodes:
            for path in paths:
                node.catch_up(many.primary, path.name)
        row(f"{count:,}, closed")
        opened = paths[: resource.getrlimit(resource.RLIMIT_NOFILE)[1] // FILES_PER_TENANT]
        for path in opened:
            stack.enter_context(closing(sqlite3.connect(path))).execute("PRAGMA schema_version")
        row(f"{count:,}, of which {len(opened):,} are open")


def stall(site: Site, stack: ExitStack) -> None:
    for _ in range(STALLED_COUNT):
        phone = stack.enter_context(socket.socket())
        phone.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8192)
        phone.connect(("127.0.0.1", site.port(PRIMARY)))
        phone.sendall(f"{LARGE} HTTP/1.1\r\nHost: a\r\n\r\n".encode())
        time.sleep(0.005)


def fall_behind(site: Site, stack: ExitStack) -> None:
    """Has a replica miss 10 MB of commits in each of some databases, and catch up."""
    replica, names = site.in_order[1], [f"{no}.db" for no in range(BEHIND_COUNT)]
    paths = (site.primary.mount / name for name in names)
    dbs = [stack.enter_context(closing(sqlite3.connect(it, isolation_level=None))) for it in paths]
    for db, name in zip(dbs, names, strict=True):
        db.executescript("PRAGMA journal_mode = WAL; CREATE TABLE t(v)")
        replica.catch_up(site.primary, name)
    replica.stop()
    for db in dbs * 10:
        db.execute(ROWS, [10])
    replica.start()
    wait_for("the replica", replica.is_ready, LONG_PATIENCE, pause=SHORT_PAUSE)
    for name in names:
        replica.catch_up(site.primary, name)


def stalled(options: Options) -> None:
    allow_many_files()
    report.table(
        f"Crowds in a control group of {MEMORY_MB} MB, with a budget of a quarter of that",
        "",
        "the daemon before, MB",
        "at its peak",
        "other clients: requests a second",
        "99 %, ms",
        "errors",
    )
    for name, crowd, index in [
        (f"{STALLED_COUNT:,} stalled downloads", stall, PRIMARY),
        (f"a replica catches up in {BEHIND_COUNT} databases", fall_behind, 1),
    ]:
        with site_of(options.litefs, machine=Machine(MEMORY_MB)) as site, ExitStack() as stack:
            node = site.in_order[index]
            before = anonymous_mb(node)
            crowd(site, stack)
            writers = Clients(PRIMARY, WRITE, 4)
            readers = together(site.load_target(options.seconds), Clients(index, READ, 4), writers)
            figures = [before, peak_mb(node), readers.rate + writers.rate]
            figures.append(max(readers.ms(0.99), writers.ms(0.99)))
            report.row(name, *map(number, figures), str(readers.errors + writers.errors))
