"""Starts litefs nodes that elect their primary, on free ports of this machine."""

import json
import subprocess
import urllib.request
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from .machines import Machine
from .processes import Process, free_ports, stop, unmount, wait
from .programs import need

Settings = Mapping[str, Any]
WITHOUT_PASSTHROUGH: Settings = {"fuse": {"passthrough": "off"}}
# Nodes are on this machine, whatever `http_proxy` says.
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Node:
    def __init__(self, cluster: "Cluster", port: int, peers: list[int]) -> None:
        """Writes the configuration and starts the node. It votes if it is among `peers`."""
        self.cluster, self.url = cluster, f"http://127.0.0.1:{port}"
        self.home = cluster.top / f"node{len(cluster.nodes)}"
        self.mount = self.home / "mnt"
        self.mount.mkdir(parents=True)
        config = {
            **cluster.settings,
            "data": {"dir": str(self.home / "data")},
            "fuse": {"dir": str(self.mount), **cluster.settings.get("fuse", {})},
            "http": {"addr": f"127.0.0.1:{port}"},
            "lease": {
                "type": "raft",
                "candidate": port in peers,
                "hostname": self.home.name,
                "advertise-url": self.url,
                "peers": [f"http://127.0.0.1:{peer}" for peer in peers],
            },
        }
        (self.home / "litefs.yml").write_text(json.dumps(config))  # JSON is YAML
        if cluster.machine:
            cluster.machine.make(self.home)
        self.start()

    def start(self) -> None:
        command = [need(self.cluster.litefs), "mount", "-config", self.home / "litefs.yml"]
        before = self.cluster.machine.command(self.home) if self.cluster.machine else []
        self.process = Process([*before, *command], self.home / "log", self.cluster.env)

    def ask(self, path: str) -> dict[str, Any]:
        """Returns an answer of the API, which is empty while the node does not listen."""
        self.process.check_is_running()
        try:
            with HTTP.open(self.url + path, timeout=5) as answer:
                return json.load(answer)
        except OSError:
            return {}

    def is_ready(self) -> bool:
        self.process.check_is_running()
        return ": ready " in self.process.log.read_text()

    def is_primary(self) -> bool:
        return self.is_ready() and self.ask("/info").get("isPrimary", False)

    def position(self, db: str) -> str | None:
        """Returns `None` until the database has a transaction here."""
        self.process.check_is_running()
        try:
            text = (self.mount / f"{db}-pos").read_text()
        except OSError:
            return None
        return text if text.partition("/")[0].strip("0") else None

    def catch_up(self, primary: "Node", db: str) -> None:
        def has_caught_up() -> bool:
            goal = primary.position(db)
            return goal is not None and self.position(db) == goal

        wait(f"{db} on {self.home.name}", has_caught_up)

    def remove(self) -> None:
        """Ends the node, and frees its disk space."""
        stop([self.process])
        unmount(self.mount)
        # A node that was killed leaves its mount point immutable.
        subprocess.run(["chattr", "-i", self.mount], capture_output=True)
        if self.cluster.machine:
            self.cluster.machine.remove(self.home)
        subprocess.run(["rm", "-rf", "--one-file-system", self.home / "data"])


class Cluster:
    """A context manager. `settings` are added to each litefs.yml, `env` to each environment."""

    def __init__(
        self,
        litefs: Path,
        top: Path,
        voter_count: int = 1,
        settings: Settings | None = None,
        env: Mapping[str, str] | None = None,
        machine: Machine | None = None,
    ) -> None:
        self.machine = machine
        self.litefs, self.top, self.settings, self.env = litefs, top, settings or {}, env
        self.voter_ports = free_ports(voter_count)
        self.nodes: list[Node] = []

    def __enter__(self) -> "Cluster":
        """Returns once all nodes vote and one is the primary."""
        try:
            for port in self.voter_ports:
                self.nodes.append(Node(self, port, self.voter_ports))
            wait("a primary", self.is_formed, 0.02)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        stop([node.process for node in self.nodes])
        for node in self.nodes:
            node.remove()

    def is_formed(self) -> bool:
        for node in self.nodes:
            state = node.ask("/v1/cluster") if node.is_primary() else {}
            if len(state.get("voters", [])) == len(self.nodes) and not state["isChanging"]:
                self.primary = node
                return all(node.is_ready() for node in self.nodes)
        return False

    def add_replica(self) -> Node:
        """Starts a node that does not vote, and does not wait for it."""
        self.nodes.append(Node(self, free_ports(1)[0], self.voter_ports))
        return self.nodes[-1]
