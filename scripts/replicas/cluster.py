"""Three nodes on this machine that elect their primary."""

import contextlib
import json
import os
import random
import socket
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from harness import nodes
from harness.install import run
from harness.processes import Failure

PATIENCE = 120  # seconds
DIRECT = urllib.request.ProxyHandler({})
# Below the kernel's range for outgoing connections, so that a killed node gets its ports back.
PORTS = iter(random.sample(range(10_000, 20_000), 10_000))


class Setup(NamedTuple):
    litefs: Path
    passthrough: bool
    logs: Path  # the directory that keeps the nodes' logs


def free_port() -> int:
    while True:
        port = next(PORTS)
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port


def get(url: str) -> bytes:
    with urllib.request.build_opener(DIRECT).open(url, timeout=PATIENCE) as answer:
        return bytes(answer.read())


def wait_until(what: str, is_true: Callable[[], object]) -> None:
    """Polls a condition. A file or server that is not there yet counts as false."""
    deadline, pause = time.monotonic() + PATIENCE, 0.002
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            if is_true():
                return
        time.sleep(pause := min(pause * 1.5, 0.2))
    raise Failure(f"not within {PATIENCE} s: {what}")


class Node(nodes.Node):
    def __init__(self, setup: Setup, home: Path) -> None:
        super().__init__(setup.litefs, home, free_port())
        self.log = setup.logs / f"{home.parent.name}-{self.name}.log"
        self.log.write_text("")

    def is_primary(self) -> bool:
        return self.is_running() and json.loads(get(f"{self.url}/info"))["isPrimary"]

    def is_ready(self) -> bool:
        if not self.is_running():
            raise Failure(f"node {self.name} has ended: see {self.log}")
        status = json.loads(get(f"{self.url}/v1/status"))
        voter_count = sum(node["votes"] for node in status["nodes"])
        is_settled = voter_count == 3 and status["primary"] and not status["isChanging"]
        return bool(is_settled) and os.path.ismount(self.mount)


class Cluster:
    def __init__(self, setup: Setup, directory: Path) -> None:
        self.setup = setup
        self.nodes = [Node(setup, directory / name) for name in "abc"]

    @contextlib.contextmanager
    def running(self) -> Iterator["Cluster"]:
        settings = {
            "fuse": {"passthrough": "auto" if self.setup.passthrough else "off"},
            "log": {"timestamp": True},
            "lease": {"ttl": "2s"},  # three nodes and their programs share one machine
        }
        with contextlib.ExitStack() as stack:
            for node in self.nodes:
                node.configure(self.nodes, settings)
                stack.callback(node.stop, PATIENCE)
                node.start()
            self.wait_until_ready()
            yield self

    def wait_until_ready(self) -> None:
        wait_until("three nodes vote", lambda: all(node.is_ready() for node in self.nodes))

    def by_role(self) -> list[Node]:
        """Returns the running nodes, with the primary first."""
        wait_until("a node is the primary", lambda: any(map(Node.is_primary, self.nodes)))
        return sorted(filter(Node.is_running, self.nodes), key=Node.is_primary, reverse=True)

    def handoff(self, to: Node) -> None:
        run(self.setup.litefs, "handoff", "--url", to.url, "--to", to.name)
        wait_until(f"node {to.name} is the primary", to.is_primary)

    def catch_up(self, database: str) -> None:
        files = [node.mount / f"{database}-pos" for node in self.nodes]
        wait_until(f"all nodes have {database}", lambda: len({f.read_text() for f in files}) == 1)
