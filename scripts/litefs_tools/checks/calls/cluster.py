"""Three voters in three regions with the settings of `litefs init`, and a mail server."""

import shlex
import shutil
import sys
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from string import ascii_lowercase
from typing import Any

from litefs_tools.harness.commands import Done
from litefs_tools.harness.distance import Network
from litefs_tools.harness.errors import Failure, expect
from litefs_tools.harness.nodes import HTTP, Cluster, Node, Settings
from litefs_tools.harness.processes import scratch
from litefs_tools.harness.programs import need
from litefs_tools.harness.waiting import PATIENCE, wait_for

from .mails import MailServer
from .workers import PROGRAMS, Worker

# The first two are 95 ms apart, so either has its majority at that distance.
VOTERS = HOME, _, FAR = "iad", "fra", "sin"
MAIL_HOST = "iad-1"
# Each node has a network of its own, so this port is free.
API_PORT = 20202


class Voter(Node):
    """A node on the host of the network that has its name."""

    def __init__(self, litefs: Path, home: Path, network: Network) -> None:
        super().__init__(litefs, home, API_PORT)
        self.network = network

    def start(self) -> None:
        with self.network.inside(self.name):
            super().start()

    def ask(self, path: str) -> dict[str, Any]:
        with self.network.inside(self.name):
            return super().ask(path)

    def attempt(self, *words: object) -> Done:
        with self.network.inside(self.name):
            return super().attempt(*words)


class Site(Cluster):
    def __init__(
        self,
        litefs: Path,
        top: Path,
        network: Network,
        server: MailServer,
        workers: Sequence[Worker],
        settings: Settings,
    ) -> None:
        self.network, self.server, self.workers = network, server, workers
        super().__init__(litefs, top, len(VOTERS), settings, own=self._of_init, patience=PATIENCE)

    def _node(self, name: str) -> Node:
        return Voter(self.litefs, self.top / VOTERS[ascii_lowercase.index(name)], self.network)

    def _of_init(self, node: Node) -> Settings:
        """Returns what `litefs init` writes for a migration, some workers and a web server."""

        def entry(name: str, words: Sequence[object], *flags: str) -> Settings:
            return {"name": name, "cmd": shlex.join(map(str, words)), **dict.fromkeys(flags, True)}

        web, app = [sys.executable, PROGRAMS / "web_server.py"], node.mount / "app.db"
        migration = [*web, "migrate", app, "wal"]
        workers = []
        for worker in self.workers:
            migration += [node.mount / worker.database, worker.mode.journal]
            command = worker.command(node.mount, self.server.host, self.server.port)
            workers.append(entry(worker.name, command, "background", "if-primary"))
        urls = {name: f"http://{self.network.addresses[name]}:{API_PORT}" for name in VOTERS}
        return {
            "http": {"addr": f":{API_PORT}"},
            "lease": {
                "layout": "near",
                "advertise-url": urls[node.name],
                "peers": [*urls.values()],
            },
            "durability": "gated",
            "write-forwarding": "sqlite-preload",
            "deploy": {"check": "/"},
            "release": "1",
            "log": {"timestamp": True},
            **node.proxied(),
            "exec": [
                entry("migrate", migration, "migrate", "if-candidate"),
                *workers,
                entry("web", [*web, "serve", app, node.program_port]),
            ],
        }

    def address(self, node: Node) -> str:
        return self.network.addresses[node.name]

    def visit(self, node: Node, path: str, method: str = "GET") -> None:
        """Sends a request to a node's proxy, from that node's host. It must succeed."""
        request = urllib.request.Request(f"http://127.0.0.1:{node.proxy_port}{path}", method=method)
        with self.network.inside(node.name):
            HTTP.open(request, timeout=PATIENCE).close()

    def cut_off(self, node: Node) -> None:
        """The node still reaches the mail server."""
        for other in set(VOTERS) - {node.name}:
            self.network.tell("cut", node.name, other)
            self.network.tell("cut", other, node.name)

    def await_mails(self, *nodes: Node) -> None:
        """Waits for a new mail of each worker from these nodes, or else from the primary."""
        old_count = len(self.server.mails)

        def all_have_mailed() -> bool:
            hosts = {self.address(node) for node in nodes or [self.find_primary()]}
            senders = {mail.worker for mail in self.server.mails[old_count:] if mail.host in hosts}
            silent = [worker.name for worker in self.workers if worker.name not in senders]
            expect(not silent, f"no mail came from {', '.join(silent)}")
            return True

        wait_for("the workers", all_have_mailed, pause=0.2, despite=Failure)

    def settle(self) -> Node:
        """Returns the primary, once all nodes are healthy and all its workers have mailed."""

        def are_healthy() -> bool:
            for node in self.nodes:
                self.visit(node, "/litefs/health")
            return True

        self.wait_until_ready()
        wait_for("healthy nodes", are_healthy, pause=0.2, despite=OSError)
        if self.find_primary().name == FAR:
            home = self.nodes[VOTERS.index(HOME)]
            self.wait_for(f"{HOME} to be promoted", lambda: not home.attempt("promote").returncode)
        self.await_mails()
        return self.primary


@contextmanager
def running(
    litefs: Path, workers: Sequence[Worker], settings: Settings, logs: Path
) -> Iterator[Site]:
    """Starts the network, the mail server and the nodes. `logs` gets the output of the nodes."""
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir(parents=True)
    with ExitStack() as stack:
        top = stack.enter_context(scratch())
        network = Network(need(litefs.with_name("wan")), [*VOTERS, MAIL_HOST], logs / "wan.log")
        stack.enter_context(network.process)
        for voter in VOTERS:
            network.tell("link", voter, MAIL_HOST, keys="round-trip=1")
        with network.inside(MAIL_HOST):
            server = stack.enter_context(MailServer(network.addresses[MAIL_HOST]))
        site = Site(litefs, top, network, server, workers, settings)
        for node in site.nodes:
            node.log = logs / f"{node.name}.log"
        stack.enter_context(site)
        stack.callback(site.crash)  # an orderly end would wait for the lease
        yield site
