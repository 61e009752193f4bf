"""What a request costs a small machine: three voters with `gated`, in front of busy-app.c."""

import http.client
import re
import shlex
import sqlite3
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import product
from pathlib import Path
from statistics import median

from litefs_tools.harness import report
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.machines import Machine
from litefs_tools.harness.nodes import Settings
from litefs_tools.harness.processes import Process, cpu_seconds, free_ports, listens, scratch
from litefs_tools.harness.programs import HYPER_FLOOR, compiled, need, output
from litefs_tools.harness.report import number
from litefs_tools.harness.waiting import LONG_PATIENCE, SHORT_PAUSE, wait_for

from . import directories
from .clients import CHOSEN, PRIMARY, SCHEMA, WRITE, Clients, Site, busy_app, command, together
from .options import Options

PACES = [10, 100]
KINDS = ["sqlite-preload", "sqlite"]
CROWDS = [1, 8, 64]
# The first requests of a node also show it what its program has open.
WARM_COUNT, WARM_SECONDS = 250, 25
# A primary without commits sends fewer heartbeats after this time.
REST_SECONDS = 4
SIXTEENTH = Machine(256, core_share=1 / 16)
NGINX = """daemon off; master_process off; pid {top}/nginx.pid; error_log stderr; events {{}}
http {{ access_log off; upstream app {{ server 127.0.0.1:{target}; keepalive 64; }}
  server {{ listen 127.0.0.1:{port}; location / {{
    proxy_pass http://app; proxy_http_version 1.1; proxy_set_header Connection ""; }} }} }}"""


@contextmanager
def site_of(
    litefs: Path,
    machine: Machine | None = None,
    db: str = "app.db",
    settings: Settings = CHOSEN,
) -> Iterator[Site]:
    with scratch() as top:
        own = partial(busy_app, db=db)
        with Site(litefs, top, 3, settings, machine=machine, own=own) as site:
            site.create_tables()
            yield site


@dataclass
class Payers:
    """The connection for writes, and the processes of the primary, a replica and the program.

    Further processes belong to the primary.
    """

    link: http.client.HTTPConnection
    pids: Sequence[int]


@contextmanager
def with_litefs(litefs: Path, kind: str) -> Iterator[Payers]:
    with site_of(litefs, settings={**CHOSEN, "write-forwarding": kind}) as site:
        primary, replica = (node.process.child.pid for node in site.in_order[:2])
        program = shlex.join(command(site.primary.mount / "app.db", site.primary.program_port))
        # Afterwards both programs run, and have the database open.
        for index in (PRIMARY, 1):
            ask_at_pace(connect(site.port(index)), "GET", 1, 0)
            # The proxy sends a first read to the primary.
            ask_at_pace(connect(site.in_order[index].program_port), "GET", 1, 0)
        pids = [primary, replica, int(output("pgrep", "-fx", program))]
        yield Payers(connect(site.port(PRIMARY)), pids)


@contextmanager
def with_floor(of_primary: Path) -> Iterator[Payers]:
    with scratch() as top, ExitStack() as stack:
        port, target, *others = free_ports(4)

        def start(role: str, port: int, home: Path, *more: int) -> Process:
            home.mkdir(exist_ok=True)
            binary = of_primary if role == "primary" else compiled("write_floor")
            words = [binary, role, port, home, *more]
            process = stack.enter_context(Process(words, top / f"{port}.log"))
            process.read_line()
            return process

        mount = stack.enter_context(directories.floor(top, "passthrough-watch", None))
        with closing(sqlite3.connect(db := mount.path / "app.db")) as first:
            first.executescript(SCHEMA)
        program = stack.enter_context(Process(command(db, target), top / "errors"))
        wait_for("the program", partial(listens, target), LONG_PATIENCE, pause=SHORT_PAUSE)
        replicas = [start("replica", other, top / str(other)) for other in others]
        primary = start("primary", port, top / "data", target, *others)
        pids = [it.child.pid for it in (primary, replicas[0], program)]
        yield Payers(connect(port), [*pids, mount.daemon_pid])


def connect(port: int) -> http.client.HTTPConnection:
    return http.client.HTTPConnection("127.0.0.1", port, timeout=30)


def ask_at_pace(link: http.client.HTTPConnection, method: str, count: int, seconds: float) -> None:
    began = time.monotonic()
    for no in range(1, count + 1):
        link.request(method, "/1", headers={"Sec-Fetch-Site": "same-origin"})
        if (response := link.getresponse()).read() != b"ok" or response.status != 200:
            raise Failure(f"a {method} got {response.status}")
        time.sleep(max(0, began + seconds * no / count - time.monotonic()))
    time.sleep(max(0, began + seconds - time.monotonic()))


def shares(pids: Sequence[int], work: Callable[[], object]) -> list[float]:
    """Returns the share of a core that each process takes during some work."""
    before, began = [cpu_seconds(pid) for pid in pids], time.monotonic()
    work()
    took = time.monotonic() - began
    return [(cpu_seconds(pid) - at) / took for pid, at in zip(pids, before, strict=True)]


def write_costs(payers: Payers, pace: int, seconds: int, idle: Sequence[float]) -> list[float]:
    """Returns the microseconds of a write for each payer, and the daemons' ratios."""
    used = shares(payers.pids, partial(ask_at_pace, payers.link, "POST", pace * seconds, seconds))
    costs = [1e6 * (busy - rest) / pace for busy, rest in zip(used, idle, strict=True)]
    primary, replica, program = costs[0] + sum(costs[3:]), costs[1], costs[2]
    return [primary, replica, program, primary / program, replica / program]


def versions(options: Options) -> dict[str, Path]:
    return {"litefs": options.litefs, **({"other": options.other} if options.other else {})}


def writes(options: Options) -> None:
    found: dict[tuple[int, str], list[list[float]]] = defaultdict(list)
    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        floors = {"floor": compiled("write_floor"), "floor with hyper": need(HYPER_FLOOR)}
        everyone = {name: stack.enter_context(with_floor(it)) for name, it in floors.items()}
        for (name, litefs), kind in product(versions(options).items(), KINDS):
            everyone[f"{name}, {kind}"] = stack.enter_context(with_litefs(litefs, kind))
        warm = partial(ask_at_pace, method="POST", count=WARM_COUNT, seconds=WARM_SECONDS)
        list(pool.map(warm, (it.link for it in everyone.values())))
        time.sleep(REST_SECONDS)
        rests = pool.map(lambda it: shares(it.pids, partial(time.sleep, 4)), everyone.values())
        idle = dict(zip(everyone, rests, strict=True))
        for _, pace, name in product(range(options.rounds), PACES, everyone):
            costs = write_costs(everyone[name], pace, round(options.seconds), idle[name])
            found[pace, name].append([*costs, 100 * idle[name][0]])
    columns = ["primary", "replica", "program", "primary / program", "replica / program"]
    report.table("CPU time of a write in µs, without the idle share", "", *columns, "idle, %")
    for (pace, name), rounds in sorted(found.items()):
        cells = (number(median(column)) for column in zip(*rounds, strict=True))
        report.row(f"{pace} a second, {name}", *cells)


def small_rate(litefs: Path, seconds: float) -> list[float]:
    """Returns the rates of some clients, and the count of errors and lost roles."""
    with site_of(litefs, SIXTEENTH) as site:
        ask_at_pace(connect(site.port(PRIMARY)), "POST", WARM_COUNT // 5, WARM_SECONDS / 2)
        runs = [
            together(site.load_target(seconds), Clients(PRIMARY, WRITE, count)) for count in CROWDS
        ]
        return [*(run.rate for run in runs), sum(run.errors for run in runs), site.lost_role_count]


def sixteenth(options: Options) -> None:
    found: dict[str, list[list[float]]] = defaultdict(list)
    for name, litefs in list(versions(options).items()) * options.rounds:
        found[name].append(small_rate(litefs, max(5, options.seconds)))
    title = "Writes per second, on a sixteenth of a core for each node and its program"
    crowds = (f"{count} client{'s' * (count > 1)}" for count in CROWDS)
    report.table(title, "", *crowds, "errors", "lost roles")
    for name, rounds in found.items():
        *rates, errors, lost = zip(*rounds, strict=True)
        report.row(name, *(number(median(it)) for it in rates), str(sum(errors)), str(sum(lost)))


def read_rate(port: int, seconds: float) -> float:
    load = ["-t1", "-c32", f"-d{round(seconds)}s", "-H", "Sec-Fetch-Site: same-origin"]
    text = output("wrk", *load, f"http://127.0.0.1:{port}/")
    found = re.search(r"Requests/sec:\s*([\d.]+)", text)
    if not found or "Non-2xx" in text:
        raise Failure(f"reads have failed:\n{text}")
    return float(found[1])


def reads(options: Options) -> None:
    rates: dict[str, list[float]] = defaultdict(list)
    with ExitStack() as stack:
        sites = {name: stack.enter_context(site_of(it)) for name, it in versions(options).items()}
        site, ports = (
            sites["litefs"],
            dict(zip(["nginx", "hyper alone"], free_ports(2), strict=True)),
        )
        target = site.in_order[1].program_port
        config = site.top / "nginx.conf"
        config.write_text(NGINX.format(top=site.top, target=target, port=ports["nginx"]))
        stack.enter_context(Process(["nginx", "-c", config], site.top / "nginx.log"))
        floor = [need(HYPER_FLOOR), ports["hyper alone"], target]
        stack.enter_context(Process(floor, site.top / "hyper.log"))
        for name, port in ports.items():
            wait_for(name, partial(listens, port), LONG_PATIENCE, pause=SHORT_PAUSE)
        ports |= {name: it.port(1) for name, it in sites.items()}
        for port in ports.values():
            read_rate(port, 10)
        for name, port in list(ports.items()) * max(5, options.rounds):
            rates[name].append(read_rate(port, options.seconds))
    report.table("Reads on a replica, 32 connections", "", "a second", "share of nginx")
    for name, own in rates.items():
        ratios = [rate / theirs for rate, theirs in zip(own, rates["nginx"], strict=True)]
        report.row(name, number(median(own)), number(median(ratios)))
