"""Starts a web site on litefs nodes in several regions. A node is named after its region."""

import http.client
import json
import secrets
import shlex
import shutil
import sqlite3
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from litefs_tools.harness.distance import Distance, Network, region_of
from litefs_tools.harness.nodes import Node
from litefs_tools.harness.processes import Process, scratch, stop
from litefs_tools.harness.programs import need
from litefs_tools.harness.waiting import wait_for

from .options import Options

# Each node has a network of its own, so these ports are free.
API, PROXY, PROGRAM = 20202, 8080, 3000
PATIENCE = 60  # seconds


@dataclass(frozen=True)
class Layout:
    name: str
    # The first voter is the primary when a measurement begins.
    voters: Sequence[str]
    followers: Sequence[str] = ()
    # Hosts on which no node runs at first.
    spares: Sequence[str] = ()
    # As after `litefs init`: three of the voters vote, and the first is the home.
    is_near: bool = False


@dataclass(frozen=True)
class Program:
    # `{db}`, `{port}` and `{node}` in a word are filled in.
    command: Sequence[object]
    schema: str
    proxy: Mapping[str, Any] = field(default_factory=dict)
    durability: str = "quorum"
    # Further keys of litefs.yml.
    more: Mapping[str, Any] = field(default_factory=dict)
    is_primary_only: bool = False


@dataclass(frozen=True)
class Response:
    user: str
    status: int  # 0 if the connection failed
    text: str
    cookie: str
    sent: float
    received: float

    @property
    def seconds(self) -> float:
        return self.received - self.sent


class Site:
    def __init__(self, options: Options, layout: Layout, program: Program, top: Path) -> None:
        self.options, self.layout, self.program, self.top = options, layout, program, top
        self.regions, self.home = [*layout.voters, *layout.followers], layout.voters[0]
        hosts = [*self.regions, *layout.spares]
        self.network = Network(options.test_tool("wan", "litefs-wan"), hosts, top / "wan.log")
        self.peers = list(layout.voters)
        self.distance = Distance(self.network, layout.voters)
        self.nodes: dict[str, Process] = {}  # those that run
        self.installed: dict[str, Node] = {}  # those that have a disk
        (top / "secret").touch(0o600)
        (top / "secret").write_text(secrets.token_hex(32))

    def mount(self, region: str) -> Path:
        return self.top / region / "mnt"

    def config(self, region: str) -> dict[str, Any]:
        """Returns the README's litefs.yml, with a proxy and a program."""
        urls = {name: f"http://{ip}:{API}" for name, ip in self.network.addresses.items()}
        lease: dict[str, Any] = {"advertise-url": urls[region]}
        lease["peers"] = [urls[peer] for peer in self.peers]
        lease["candidate"] = region not in self.layout.followers
        lease |= {"ttl": self.options.ttl} if self.options.ttl else {}
        if self.layout.is_near:
            lease |= {"layout": "near", "region": region_of(region), "home": self.home}
        values = {"db": self.mount(region) / "app.db", "port": PROGRAM, "node": region}
        line = shlex.join(str(word).format(**values) for word in self.program.command)
        proxy = {"addr": f":{PROXY}", "target": f"127.0.0.1:{PROGRAM}", "db": "app.db"}
        return {
            "http": {"addr": f":{API}"},
            "security": {"secret-file": str(self.top / "secret")},
            "lease": lease,
            "durability": self.program.durability,
            "log": {"timestamp": True},
            "proxy": {**proxy, **self.program.proxy},
            "exec": [{"cmd": line, "if-primary": True}] if self.program.is_primary_only else line,
            **self.program.more,
        }

    def start(self, region: str) -> None:
        if not (node := self.installed.get(region)):
            node = self.installed[region] = Node(self.options.litefs, self.top / region, API)
            node.log = self.top / f"{region}.node.log"  # It outlives the node's disk.
            node.configure([], self.config(region))
        with self.network.inside(region):
            node.start()
        self.nodes[region] = node.process

    def kill(self, region: str) -> None:
        with self.nodes.pop(region).child as child:
            child.kill()

    def destroy(self, regions: Sequence[str]) -> None:
        """Sends SIGTERM to these nodes at once, and removes their disks once they have ended."""
        stop([self.nodes.pop(region) for region in regions])
        for region in regions:
            self.installed.pop(region).stop()
            shutil.rmtree(self.top / region)

    def command(self, region: str, name: str, *words: str) -> subprocess.CompletedProcess[str]:
        """Runs a command of litefs on a node's machine."""
        line = [str(self.options.litefs), name, *words, "-url", f"http://127.0.0.1:{API}"]
        with self.network.inside(region):
            return subprocess.run(line, text=True, capture_output=True)

    def ask(
        self, user: str, path: str, body: bytes | None = None, port: int = PROXY, **headers: str
    ) -> Response:
        """Sends a browser's request from next to a node: a POST if it has a body."""
        sent = time.monotonic()
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=40)) as client:
            try:
                with self.network.inside(user):
                    client.connect()
                sent = time.monotonic()
                named = {name.replace("_", "-"): value for name, value in headers.items()}
                named.setdefault("Sec-Fetch-Site", "same-origin")
                client.request("GET" if body is None else "POST", path, body, named)
                response = client.getresponse()
                status, text = response.status, response.read().decode()
                cookies = response.headers.get_all("Set-Cookie", [])
            except (OSError, http.client.HTTPException) as error:
                status, text, cookies = 0, repr(error), []
        cookie = "; ".join(cookie.partition(";")[0] for cookie in cookies)
        return Response(user, status, text.strip(), cookie, sent, time.monotonic())

    def api(self, region: str, path: str) -> dict[str, Any]:
        self.nodes[region].check_is_running()
        response = self.ask(region, path, port=API)
        return json.loads(response.text) if response.status == 200 else {}

    def primary(self) -> str:
        """Returns the primary, once there is one."""
        found: list[str] = []

        def is_found() -> bool:
            found.extend(name for name in self.nodes if self.api(name, "/info").get("isPrimary"))
            return bool(found)

        self.wait_for("a primary", is_found)
        return found[0]

    def wait_for(self, what: str, is_so: Callable[[], object]) -> None:
        wait_for(f"{what} in {self.layout.name}", is_so, PATIENCE, pause=0.1)

    def restore(self) -> None:
        """Returns once all nodes run and are healthy, and the first voter is the primary."""
        self.network.tell("heal")
        for region in self.regions:
            if region not in self.nodes:
                self.start(region)

        def all_vote() -> bool:
            state = self.api(self.primary(), "/v1/cluster")
            count = len(self.layout.voters)
            voters, standbys = state.get("voters", []), state.get("learners", [])
            # Of an even number of candidates, one stands by.
            least = min(3, count) if self.layout.is_near else count - 1 + count % 2
            return len(voters) + len(standbys) == count and len(voters) >= least

        def are_healthy() -> bool:
            return all(self.ask(name, "/litefs/health").status == 200 for name in self.regions)

        def is_at_home() -> bool:
            if self.primary() != self.home:
                self.command(self.home, "promote")
                # Nodes learn of the new primary, and open their connections to it.
                time.sleep(2)
            return self.primary() == self.home

        self.wait_for("all voters", all_vote)
        self.wait_for("healthy nodes", are_healthy)
        self.wait_for(f"the primary to move to {self.home}", is_at_home)
        # A standby is no part of a majority.
        self.distance.voters = [
            it["hostname"] for it in self.api(self.home, "/v1/cluster")["voters"]
        ]

    def connect(self, region: str = "") -> closing[sqlite3.Connection]:
        """Opens the database on a node, or on the first voter."""
        path = self.mount(region or self.home) / "app.db"
        return closing(sqlite3.connect(path, timeout=10, isolation_level=None))

    def catch_up(self) -> None:
        def positions() -> set[str]:
            with suppress(OSError):
                return {(self.mount(name) / "app.db-pos").read_text() for name in self.nodes}
            return set()

        self.wait_for("replicas to catch up", lambda: len(positions()) == 1)

    def end(self) -> None:
        for region in list(self.nodes):
            self.kill(region)  # its program ends with it
        for node in self.installed.values():
            node.stop()
        stop([self.network.process])
        if self.options.logs:
            self.options.logs.mkdir(parents=True, exist_ok=True)
            for log in self.top.glob("*.*.log"):
                shutil.copy(log, self.options.logs / f"{self.layout.name}.{log.name}")


@contextmanager
def running(options: Options, layout: Layout, program: Program) -> Iterator[Site]:
    """Starts all nodes at once, as a user would, and makes the program's tables."""
    need(options.litefs)
    with ExitStack() as stack:
        site = Site(options, layout, program, stack.enter_context(scratch()))
        stack.callback(site.end)
        site.restore()
        with site.connect() as db:
            db.executescript(program.schema)
        site.catch_up()
        yield site
