"""Many clients write through the proxy, with each durability in turn."""

import socket
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from statistics import median

from litefs_tools.harness import report
from litefs_tools.harness.errors import Failure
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
TITLES = {"far": "a majority 95 ms away", "loopback": "on one machine"}


@contextmanager
def across_regions(options: Options, level: str) -> Iterator[LoadTarget]:
    # A page that is not known yet would run on the primary.
    proxy = {"local": ["/", "/large"]}
    program = Program(command("{db}", "{port}"), SCHEMA, proxy, level, PRELOADED)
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


def run(options: Options) -> None:
    for row, title in TITLES.items():
        try:
            if row in options.rows:
                measure(options, title, row == "far")
        except Failure as failure:
            report.failed(title, failure)
