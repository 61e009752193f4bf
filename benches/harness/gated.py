"""Many clients write through the proxy, with each durability in turn."""

import asyncio
import math
import socket
import sys
import time
from collections import defaultdict
from collections.abc import Awaitable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from statistics import median

from . import report
from .options import Options
from .processes import Failure, scratch
from .programs import BENCHES
from .sites import PROXY, Layout, Program, Site, running
from .systems import SYSTEMS, Load

FAR = Layout("far", ["iad", "fra", "sin"])
NEAR = Layout("near", ["iad", "iad-1", "iad-2"])
APP = Program(
    [sys.executable, BENCHES / "busy_app.py", "{db}", "{port}"],
    "PRAGMA journal_mode = WAL; CREATE TABLE notes(id INTEGER PRIMARY KEY, body)",
)
LEVELS = ["async", "gated", "quorum"]
WRITE, FIVE, READ, LARGE = "POST /1", "POST /5", "GET /", "GET /large"


@dataclass
class Clients:
    """Clients next to one node. Each sends its next request once it has a response."""

    region: str
    request: str
    count: int = 1
    times: list[float] = field(default_factory=list)
    errors: int = 0
    seconds: float = 0

    async def _ask(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bool:
        writer.write(f"{self.request} HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n".encode())
        head = (await reader.readuntil(b"\r\n\r\n")).lower()
        left = int(head.partition(b"content-length:")[2].split()[0])
        while left:
            left -= len(await reader.readexactly(min(left, 1 << 20)))
        return head.split()[1] == b"200"

    async def _one(self, made: socket.socket, until: float) -> None:
        reader, writer = await asyncio.open_connection(sock=made, limit=1 << 20)
        while (sent := time.monotonic()) < until:
            try:
                is_good = await self._ask(reader, writer)
            except (OSError, asyncio.IncompleteReadError):
                self.errors += 1
                break
            self.errors += not is_good
            self.times += [time.monotonic() - sent] * is_good
        writer.close()

    async def run(self, site: Site, seconds: float) -> None:
        with site.network.inside(self.region):
            made = [socket.create_connection(("127.0.0.1", PROXY)) for _ in range(self.count)]
        began = time.monotonic()
        await asyncio.gather(*(self._one(one, began + seconds) for one in made))
        self.seconds = time.monotonic() - began

    @property
    def rate(self) -> float:
        return len(self.times) / self.seconds

    def ms(self, share: float) -> float:
        return 1000 * sorted(self.times)[math.ceil(share * len(self.times)) - 1]


def together(site: Site, *groups: Clients) -> Clients:
    """Runs the groups at the same time, and returns the first."""

    async def run_all() -> None:
        runs: list[Awaitable[None]] = [g.run(site, site.options.seconds) for g in groups]
        await asyncio.gather(*runs)

    asyncio.run(run_all())
    if not groups[0].times:
        raise Failure(f"every {groups[0].request} in {groups[0].region} failed")
    return groups[0]


def figures(site: Site, level: str) -> Iterator[tuple[str, float]]:
    home, replica = site.layout.voters[:2]
    far = site.layout is FAR
    # With `quorum`, each further client of a far majority only adds a round trip to the queue.
    for count in [64, 512] if far and level != "quorum" else [64]:
        writers = together(site, Clients(home, WRITE, count))
        yield f"{count} clients: commits a second", writers.rate
        yield f"{count} clients: 99 % in ms", writers.ms(0.99)
        yield f"{count} clients: errors", writers.errors
    if far:
        yield "a request that commits five times, ms", together(site, Clients(home, FIVE)).ms(0.5)
    if level == "quorum":
        return
    site.catch_up()
    yield "a read on the idle primary, ms", together(site, Clients(home, READ)).ms(0.5)

    def beside(clients: Clients) -> Clients:
        return together(site, clients, Clients(home, WRITE, 64))

    yield "a read on a replica beside 64 writers, ms", beside(Clients(replica, READ)).ms(0.5)
    for where, region in [("a replica", replica), ("the primary", home)]:
        speed = 100_000 / beside(Clients(region, LARGE)).ms(0.5)
        yield f"100 MB from {where} beside 64 writers, MB a second", speed
    with open(f"/proc/{site.nodes[home].child.pid}/status") as status:
        kib = next(line.split()[1] for line in status if line.startswith("VmHWM"))
    yield "the primary's greatest memory, MB", int(kib) / 1024


def cell(values: Sequence[float]) -> str:
    return report.number(median(values)) if values else "–"


def hiqlite_rate(options: Options) -> float:
    """Returns the rate of 64 writers in hiqlite's leader, with the promise of `gated`."""
    with scratch() as top, SYSTEMS["hiqlite-immediate"].start(options.litefs, top) as commit:
        return commit(Load(1, 64), options.seconds).rate


def measure(options: Options, layout: Layout) -> None:
    found: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    columns = [*LEVELS, "hiqlite"] if layout is NEAR else LEVELS
    for level in columns * options.rounds:
        if level == "hiqlite":
            found["64 clients: commits a second"][level].append(hiqlite_rate(options))
            continue
        with running(options, layout, replace(APP, durability=level)) as site:
            away = 1000 * site.distance.majority(site.home)
            for name, value in figures(site, level):
                found[name][level].append(value)
    report.table(f"Through the proxy, with a majority {away:.0f} ms away", "median", *columns)
    for name, values in found.items():
        report.row(name, *(cell(values[level]) for level in columns))


def run(options: Options) -> None:
    for layout in (FAR, NEAR):
        try:
            measure(options, layout)
        except Failure as failure:
            report.failed(layout.name, failure)
