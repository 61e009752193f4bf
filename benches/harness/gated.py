"""Many clients write through the proxy, with each durability in turn."""

import math
import selectors
import socket
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from statistics import median

from . import report
from .options import Options
from .processes import Failure, scratch
from .programs import compiled
from .sites import PROXY, Layout, Program, Site, running
from .systems import SYSTEMS, Load

FAR = Layout("far", ["iad", "fra", "sin"])
NEAR = Layout("near", ["iad", "iad-1", "iad-2"])
SCHEMA = "PRAGMA journal_mode = WAL; CREATE TABLE notes(id INTEGER PRIMARY KEY, body)"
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

    @property
    def rate(self) -> float:
        return len(self.times) / self.seconds

    def ms(self, share: float) -> float:
        return 1000 * sorted(self.times)[math.ceil(share * len(self.times)) - 1]


class Client:
    """One connection. It avoids asyncio, which would take as much CPU time as the proxy."""

    buffer = bytearray(1 << 20)

    def __init__(self, group: Clients, site: Site) -> None:
        self.group, self.sent, self.head, self.unread = group, 0.0, b"", 0
        with site.network.inside(group.region):
            self.socket = socket.create_connection(("127.0.0.1", PROXY))

    def send(self) -> None:
        self.sent, self.head, self.unread = time.monotonic(), b"", 0
        request = f"{self.group.request} HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n"
        self.socket.sendall(request.encode())

    def receive(self) -> bool:
        """Reads what has arrived, and returns whether the response is complete."""
        if not (count := self.socket.recv_into(self.buffer)):
            raise ConnectionResetError
        if self.unread:
            self.unread -= count
            return not self.unread
        self.head += self.buffer[:count]
        head, end, body = self.head.partition(b"\r\n\r\n")
        if end:
            self.unread = int(head.lower().partition(b"content-length:")[2].split()[0]) - len(body)
        return bool(end) and not self.unread

    def step(self, until: float) -> bool:
        """Counts a complete response, and sends the next request. Returns whether it goes on."""
        try:
            if not self.receive():
                return True
            if self.head.startswith(b"HTTP/1.1 200"):
                self.group.times.append(time.monotonic() - self.sent)
            else:
                self.group.errors += 1
            if time.monotonic() < until:
                self.send()
                return True
        except OSError:
            self.group.errors += 1
        return False


def together(site: Site, *groups: Clients) -> Clients:
    """Runs the groups at the same time, and returns the first."""
    clients = [Client(group, site) for group in groups for _ in range(group.count)]
    began = time.monotonic()
    with selectors.DefaultSelector() as selector:
        for client in clients:
            selector.register(client.socket, selectors.EVENT_READ, client)
            client.send()
        while selector.get_map():
            for key, _ in selector.select():
                if not key.data.step(began + site.options.seconds):
                    selector.unregister(key.fileobj)
                    key.data.socket.close()
                    key.data.group.seconds = time.monotonic() - began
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
    command = [compiled("busy-app", "-lsqlite3"), "{db}", "{port}"]
    columns = [*LEVELS, "hiqlite"] if layout is NEAR else LEVELS
    for level in columns * options.rounds:
        if level == "hiqlite":
            found["64 clients: commits a second"][level].append(hiqlite_rate(options))
            continue
        with running(options, layout, Program(command, SCHEMA, durability=level)) as site:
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
