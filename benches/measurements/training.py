"""The workload from which `scripts/dist --trained` learns which code is hot.

It is what small sites do all day, in about their proportions. It measures nothing. Code that it
never runs is optimised for size.
"""

import os
import sqlite3
import time
from contextlib import closing
from pathlib import Path

from litefs_tools.harness.errors import Failure
from litefs_tools.harness.nodes import WITHOUT_PASSTHROUGH, Settings
from litefs_tools.harness.processes import scratch
from litefs_tools.harness.programs import output

from .backup_nodes import command as backup
from .clients import LARGE, PRIMARY, READ, REPLICA, WRITE, Clients, Site, together
from .cpu import CHOSEN, ask_at_pace, connect, site_of
from .options import Options

# A browser's headers behind a balancer.
HEADERS = {
    "User-Agent": "Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0",
    "Accept": "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8",
    "Accept-Language": "en-US,en;q=0.5",
    "Accept-Encoding": "gzip, deflate, br, zstd",
    "X-Forwarded-For": "192.0.2.1",
    "X-Forwarded-Proto": "https",
}


def browse(site: Site, node: int) -> None:
    """Reads with the cookie of the last response, and writes now and then."""
    cookie = "theme=dark"
    with closing(connect(site.port(node))) as link:
        for no in range(2000):
            link.request("GET" if no % 10 else "POST", "/1", None, {**HEADERS, "Cookie": cookie})
            if (response := link.getresponse()).read() != b"ok" or response.status != 200:
                raise Failure(f"a request got {response.status}")
            if given := response.headers["Set-Cookie"]:
                cookie = "theme=dark; " + given.partition(";")[0]


def use_directly(db: Path, journal_mode: str) -> None:
    """Commits rows of several sizes, and then opens the database for each query."""
    with closing(sqlite3.connect(db, timeout=30, isolation_level=None)) as writer:
        writer.executescript(f"PRAGMA journal_mode = {journal_mode}; CREATE TABLE t(v)")
        for no in range(300):
            row = os.urandom(20 if no % 50 else 100_000).hex()
            writer.execute("INSERT INTO t VALUES (?)", [row])
    for _ in range(500):
        with closing(sqlite3.connect(db, timeout=30)) as reader:
            reader.execute("SELECT max(rowid) FROM t").fetchall()


def serve(site: Site) -> None:
    for count, seconds in [(50, 5), (500, 5)]:
        ask_at_pace(connect(site.port(PRIMARY)), "POST", count, seconds)
    for node in (PRIMARY, REPLICA):
        browse(site, node)
        together(site.load_target(1), Clients(node, READ, 32))
        together(site.load_target(0.4), Clients(node, WRITE, 8))
    together(site.load_target(0), Clients(REPLICA, LARGE))
    for journal_mode in ("wal", "delete"):
        use_directly(site.primary.mount / f"{journal_mode}.db", journal_mode)
    # An idle cluster only sends heartbeats.
    time.sleep(4)


def move_much(site: Site, backup_url: str) -> None:
    """Runs the rare work once, so that its loops do not count as cold."""
    primary = site.primary
    (primary.mount / "up").mkdir()
    for no in range(30):
        (primary.mount / f"up/{no}").write_bytes(os.urandom(10_000 if no else 3_000_000))
    with closing(sqlite3.connect(primary.mount / "wal.db", timeout=30)) as db:
        for _ in range(3):
            backup(primary, "now")
            db.executescript("INSERT INTO t SELECT * FROM t")
        db.executescript("VACUUM")
    restored = site.top / "restored.db"
    output(site.litefs, "restore", "--from", backup_url, "--db", "wal.db", "-o", restored)
    site.add_replica().catch_up(primary, "wal.db")


def train(litefs: Path, settings: Settings, moves_much: bool) -> None:
    with scratch() as store:
        url = f"file://{store}/backup"
        more = {"files": {"paths": ["up/**"]}, "backup": {"url": url}} if moves_much else {}
        with site_of(litefs, settings={**settings, **more}) as site:
            serve(site)
            if moves_much:
                move_much(site, url)
    for node in site.nodes:
        # A process writes its counts when it exits.
        if node.process.child.returncode < 0:
            raise Failure(f"{node.name} was killed, so the training lacks its counts")


def run(options: Options) -> None:
    train(options.litefs, CHOSEN, False)
    train(options.litefs, {"durability": "async"}, True)
    os.environ["LITEFS_ALL_FAR"] = "1"
    train(options.litefs, {**CHOSEN, **WITHOUT_PASSTHROUGH}, False)
    train(options.litefs, {"durability": "quorum"}, True)
