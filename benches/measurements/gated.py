"""Many clients write through the proxy, with each durability in turn."""

import math
import selectors
import socket
import sqlite3
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from statistics import median

from litefs_tools.harness import report
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.nodes import Cluster, Node, Settings
from litefs_tools.harness.processes import scratch
from litefs_tools.harness.programs import compiled

from .options import Options
from .sites import PROXY, Layout, Program, running
from .systems import SYSTEMS, Load

FAR = Layout("far", ["iad", "fra", "sin"])
SCHEMA = "PRAGMA journal_mode = WAL; CREATE TABLE notes(id INTEGER PRIMARY KEY, body)"
LEVELS = ["async", "gated", "quorum"]
WRITE, FIVE, READ, LARGE = "POST /1", "POST /5", "GET /", "GET /large"
PRIMARY, REPLICA = 0, 1


@dataclass
class LoadTarget:
    """Three voters, each with its proxy and its program."""

    seconds: float
    is_far: bool
    primary_pid: int
    # Connects to the proxy of PRIMARY or REPLICA.
    connect: Callable[[int], socket.socket]
    catch_up: Callable[[], None]


def command(db: object, port: object) -> list[str]:
    return [str(word) for word in (compiled("busy-app", "-lsqlite3"), db, port)]


@contextmanager
def across_regions(options: Options, level: str) -> Iterator[LoadTarget]:
    program = Program(command("{db}", "{port}"), SCHEMA, durability=level)
    with running(options, FAR, program) as site:

        def connect(index: int) -> socket.socket:
            with site.network.inside(FAR.voters[index]):
                return socket.create_connection(("127.0.0.1", PROXY))

        yield LoadTarget(
            options.seconds, True, site.nodes[site.home].child.pid, connect, site.catch_up
        )


def busy_app(node: Node, db: str = "app.db") -> Settings:
    return node.proxied(*command(node.mount / "app.db", node.program_port), db=db)


class Site(Cluster):
    """A cluster whose nodes each have a proxy. An index counts in `in_order`."""

    def create_tables(self) -> None:
        with closing(sqlite3.connect(self.primary.mount / "app.db", timeout=30)) as db:
            db.executescript(SCHEMA)
        self.catch_up()

    @property
    def lost_role_count(self) -> int:
        return sum(node.process.logged().count("no longer the primary") for node in self.nodes)

    def port(self, index: int) -> int:
        return self.in_order[index].proxy_port

    def catch_up(self, db: str = "app.db") -> None:
        """Also fails if a node has ended."""
        for node in self.nodes:
            node.catch_up(self.primary, db)

    def load_target(self, seconds: float) -> LoadTarget:
        def connect(index: int) -> socket.socket:
            return socket.create_connection(("127.0.0.1", self.port(index)))

        return LoadTarget(seconds, False, self.primary.process.child.pid, connect, self.catch_up)


@contextmanager
def on_one_machine(options: Options, level: str) -> Iterator[LoadTarget]:
    """The nodes talk over loopback without TLS, as those of hiqlite do."""
    settings = {"durability": level}
    with scratch() as top, Site(options.litefs, top, 3, settings, own=busy_app) as site:
        site.create_tables()
        yield site.load_target(options.seconds)


@dataclass
class Clients:
    """Clients next to one node. Each sends its next request once it has a response."""

    node: int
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

    def __init__(self, group: Clients, load_target: LoadTarget) -> None:
        self.group, self.sent, self.head, self.unread = group, 0.0, b"", 0
        self.socket = load_target.connect(group.node)
        self.request = f"{group.request} HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n".encode()

    def send(self) -> None:
        self.sent, self.head, self.unread = time.monotonic(), b"", 0
        self.socket.sendall(self.request)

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


def together(load_target: LoadTarget, *groups: Clients) -> Clients:
    """Runs the groups at the same time, and returns the first."""
    clients = [Client(group, load_target) for group in groups for _ in range(group.count)]
    began = time.monotonic()
    with selectors.DefaultSelector() as selector:
        for client in clients:
            selector.register(client.socket, selectors.EVENT_READ, client)
            client.send()
        while selector.get_map():
            for key, _ in selector.select():
                if not key.data.step(began + load_target.seconds):
                    selector.unregister(key.fileobj)
                    key.data.socket.close()
                    key.data.group.seconds = time.monotonic() - began
    if not groups[0].times:
        raise Failure(f"every {groups[0].request} failed")
    return groups[0]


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


def hiqlite_rate(options: Options) -> float:
    """Returns the rate of 64 writers in hiqlite's leader, with the promise of `gated`."""
    with scratch() as top, SYSTEMS["hiqlite-immediate"].start(options.litefs, top) as commit:
        return commit(Load(1, 64), options.seconds).rate


def measure(options: Options, title: str, is_far: bool) -> None:
    found: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    columns = LEVELS if is_far else [*LEVELS, "hiqlite"]
    for level in columns * options.rounds:
        if level == "hiqlite":
            found["64 clients: commits a second"][level].append(hiqlite_rate(options))
            continue
        with (across_regions if is_far else on_one_machine)(options, level) as load_target:
            for name, value in figures(load_target, level):
                found[name][level].append(value)
    report.table(f"Through the proxy, {title}", "median", *(f"`{it}`" for it in columns))
    for name, values in found.items():
        report.row(name, *(cell(values[level]) for level in columns))


def run(options: Options) -> None:
    for title, is_far in [("a majority 95 ms away", True), ("on one machine", False)]:
        try:
            measure(options, title, is_far)
        except Failure as failure:
            report.failed(title, failure)
