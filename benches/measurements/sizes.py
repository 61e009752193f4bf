"""How many requests small machines carry, and what each costs their daemons."""

import time
from collections import defaultdict
from functools import partial
from pathlib import Path
from statistics import median

from litefs_tools.harness import report
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.machines import Machine
from litefs_tools.harness.report import number

from .clients import PRIMARY, READ, REPLICA, WRITE, Clients, together
from .cpu import REST_SECONDS, SIXTEENTH, Site, ask_at_pace, connect, shares, site_of
from .options import Options

# Three nodes with greater shares would not fit on two cores beside their clients.
PARTS_OF_A_CORE = [16, 8, 4]
# A sixteenth carries this pace, so no request waits for the next period.
PACE = 10
WARM_COUNT, WARM_SECONDS = 50, 8


def micros(site: Site, node: int, method: str, seconds: int, idle: list[float]) -> list[float]:
    """Returns the CPU time of an occasional request for the daemon of each node."""
    pids = [it.process.child.pid for it in site.in_order]
    ask = partial(ask_at_pace, connect(site.port(node)), method, PACE * seconds, seconds)
    return [1e6 * (busy - rest) / PACE for busy, rest in zip(shares(pids, ask), idle, strict=True)]


def rate(site: Site, seconds: int, clients: Clients) -> float:
    if together(site.load_target(seconds), clients).errors:
        raise Failure(f"{clients.errors} times, {clients.request} has failed")
    return clients.rate


def figures(litefs: Path, parts: int, seconds: int) -> dict[str, float]:
    machine = Machine(SIXTEENTH.memory_mb, core_share=1 / parts)
    with site_of(litefs, machine=machine) as site:
        ask_at_pace(connect(site.port(REPLICA)), "GET", WARM_COUNT, 0)
        ask_at_pace(connect(site.port(PRIMARY)), "POST", WARM_COUNT, WARM_SECONDS)
        time.sleep(REST_SECONDS)
        idle = shares([it.process.child.pid for it in site.in_order], partial(time.sleep, seconds))
        read = micros(site, REPLICA, "GET", seconds, idle)
        write = micros(site, PRIMARY, "POST", seconds, idle)
        found = {
            "a read on a replica, µs": read[REPLICA],
            "a write, µs on the primary": write[PRIMARY],
            "a write, µs on each replica": write[REPLICA],
            "reads a second on one replica": rate(site, seconds, Clients(REPLICA, READ, 8)),
            "writes a second, 1 client": rate(site, seconds, Clients(PRIMARY, WRITE)),
            "writes a second, 64 clients": rate(site, seconds, Clients(PRIMARY, WRITE, 64)),
        }
        found["the primary's memory after that, MB"] = site.primary.process.memory_mb("RssAnon")
        if site.lost_role_count:
            raise Failure("the primary has lost its role")
        return found


def run(options: Options) -> None:
    found: dict[str, dict[int, list[float]]] = defaultdict(lambda: defaultdict(list))
    for parts in PARTS_OF_A_CORE * options.rounds:
        for name, value in figures(options.litefs, parts, max(5, round(options.seconds))).items():
            found[name][parts].append(value)
    columns = (f"1/{parts} of a core" for parts in PARTS_OF_A_CORE)
    report.table("Each node shares 256 MB and a part of a core with its program", "", *columns)
    for name, values in found.items():
        report.row(name, *(number(median(values[parts])) for parts in PARTS_OF_A_CORE))
