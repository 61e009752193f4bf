"""Nodes with busy-app.c behind their proxies, and clients that keep those busy."""

import math
import selectors
import socket
import sqlite3
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, field

from litefs_tools.harness.errors import Failure
from litefs_tools.harness.nodes import Cluster, Node, Settings
from litefs_tools.harness.programs import compiled

SCHEMA = "PRAGMA journal_mode = WAL; CREATE TABLE notes(id INTEGER PRIMARY KEY, body)"
# `litefs init` chooses this kind for a program that is not static.
PRELOADED: Settings = {"write-forwarding": "sqlite-preload"}
CHOSEN: Settings = {"durability": "gated", **PRELOADED}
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


def busy_app(node: Node, db: str = "app.db") -> Settings:
    return node.proxied(*command(node.mount / "app.db", node.program_port), db=db)


class Site(Cluster):
    """A cluster whose nodes each have a proxy. An index counts in `in_order`."""

    def create_tables(self, schema: str = SCHEMA) -> None:
        with closing(sqlite3.connect(self.primary.mount / "app.db", timeout=30)) as db:
            db.executescript(schema)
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
        headers = "Host: a\r\nSec-Fetch-Site: same-origin\r\nContent-Length: 0"
        self.request = f"{group.request} HTTP/1.1\r\n{headers}\r\n\r\n".encode()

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
