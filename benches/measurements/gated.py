"""Many clients write through the proxy, with each durability in turn."""

import socket
import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import product
from statistics import median

from litefs_tools.harness import report
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.paths import TOP
from litefs_tools.harness.processes import scratch

from .clients import (
    FIVE,
    LARGE,
    PRELOADED,
    PRIMARY,
    READ,
    REPLICA,
    SCHEMA,
    WRITE,
    Clients,
    LoadTarget,
    Site,
    busy_app,
    command,
    together,
)
from .options import Options
from .sites import PROXY, Layout, Program, running

FAR = Layout("far", ["iad", "fra", "sin"])
LEVELS = ["gated", "quorum", "async"]
SERVERS = {"threads": "threads", "processes": "four processes", "one": "one thread"}
TITLES = {"far": "a majority 95 ms away", "loopback": "on one machine"}


@contextmanager
def across_regions(
    options: Options, level: str, words: Sequence[object] = ()
) -> Iterator[LoadTarget]:
    # A page that is not known yet would run on the primary.
    proxy = {"local": ["/", "/large"]}
    program = Program(words or command("{db}", "{port}"), SCHEMA, proxy, level, PRELOADED)
    with running(options, FAR, program) as site:

        def connect(index: int) -> socket.socket:
            with site.network.inside(FAR.voters[index]):
                return socket.create_connection(("127.0.0.1", PROXY))

        yield LoadTarget(
            options.seconds, True, site.nodes[site.home].child.pid, connect, site.catch_up
        )


@contextmanager
def on_one_machine(options: Options, level: str) -> Iterator[LoadTarget]:
    """The nodes talk over loopback."""
    settings = {"durability": level}
    with scratch() as top, Site(options.litefs, top, 3, settings, own=busy_app) as site:
        site.create_tables()
        yield site.load_target(options.seconds)


def figures(load_target: LoadTarget, level: str) -> Iterator[tuple[str, float]]:
    # With `quorum`, each further client of a far majority only adds a round trip to the queue.
    for count in [64, 512] if load_target.is_far and level != "quorum" else [64]:
        writers = together(load_target, Clients(PRIMARY, WRITE, count))
        yield f"{count} clients: commits a second", writers.rate
        yield f"{count} clients: p99 latency, ms", writers.ms(0.99)
        yield f"{count} clients: errors", writers.errors
    if load_target.is_far:
        yield (
            "latency of a request with five commits, ms",
            together(load_target, Clients(PRIMARY, FIVE)).ms(0.5),
        )
    if level == "quorum":
        return
    load_target.catch_up()
    yield "a read on the idle primary, ms", together(load_target, Clients(PRIMARY, READ)).ms(0.5)

    def beside(clients: Clients) -> Clients:
        return together(load_target, clients, Clients(PRIMARY, WRITE, 64))

    yield "a read on a replica beside 64 writers, ms", beside(Clients(REPLICA, READ)).ms(0.5)
    for where, node in [("a replica", REPLICA), ("the primary", PRIMARY)]:
        speed = 100_000 / beside(Clients(node, LARGE)).ms(0.5)
        yield f"100 MB from {where} beside 64 writers, MB a second", speed
    with open(f"/proc/{load_target.primary_pid}/status") as status:
        kib = next(line.split()[1] for line in status if line.startswith("VmHWM"))
    yield "the primary's greatest memory, MB", int(kib) / 1024


def cell(values: Sequence[float]) -> str:
    return report.number(median(values)) if values else "–"


def measure(options: Options, title: str, is_far: bool) -> None:
    found: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for level in LEVELS * options.rounds:
        with (across_regions if is_far else on_one_machine)(options, level) as load_target:
            for name, value in figures(load_target, level):
                found[name][level].append(value)
    report.table(f"Through the proxy, {title}", "median", *(f"`{it}`" for it in LEVELS))
    for name, values in found.items():
        report.row(name, *(cell(values[level]) for level in LEVELS))


def servers(options: Options) -> None:
    """Shows what the waits for calls cost a server that makes none, beside another version."""
    versions = {"litefs": options.litefs, **({"other": options.other} if options.other else {})}
    found: dict[tuple[str, str], list[float]] = defaultdict(list)
    for _, kind, name in product(range(options.rounds), SERVERS, versions):
        words = [sys.executable, TOP / "benches/servers.py", kind, "{db}", "{port}"]
        with across_regions(replace(options, litefs=versions[name]), "gated", words) as load_target:
            writers = together(load_target, Clients(PRIMARY, WRITE, 16))
        if writers.errors:
            raise Failure(f"{name}: {writers.errors} requests have failed")
        found[kind, name].append(writers.rate)
    report.table("Commits a second of 16 clients, a majority 95 ms away", "Python with", *versions)
    for kind, title in SERVERS.items():
        report.row(title, *(cell(found[kind, name]) for name in versions))


def run(options: Options) -> None:
    if "servers" in options.rows:
        servers(options)
    for row, title in TITLES.items():
        try:
            if row in options.rows:
                measure(options, title, row == "far")
        except Failure as failure:
            report.failed(title, failure)
