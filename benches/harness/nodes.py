"""Starts litefs nodes on this machine, for the benchmarks and for the scripts in scripts/.

A `Cluster` is enough for nodes that are all alike. Otherwise make each `Node`, configure it, and
start it.
"""

import json
import subprocess
import urllib.request
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Self

from .machines import Machine
from .processes import PATIENCE, Process, free_ports, stop, unmount, wait
from .programs import need

Settings = Mapping[str, Any]
WITHOUT_PASSTHROUGH: Settings = {"fuse": {"passthrough": "off"}}
# Nodes are on this machine, whatever `http_proxy` says.
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Node:
    """A node whose files are in `home`. It takes a free port, unless one is given."""

    process: Process

    def __init__(
        self,
        litefs: Path,
        home: Path,
        port: int | None = None,
        env: Mapping[str, str] | None = None,
        machine: Machine | None = None,
    ) -> None:
        self.litefs, self.home, self.env, self.machine = litefs.absolute(), home, env, machine
        self.name, self.mount, self.log = home.name, home / "mnt", home / "log"
        self.port = port or free_ports(1)[0]
        self.url = f"http://127.0.0.1:{self.port}"
        self.mount.mkdir(parents=True)
        if machine:
            machine.make(home)

    def configure(self, voters: Sequence["Node"], *settings: Settings) -> None:
        """Writes litefs.yml for a cluster that elects among `voters`."""
        lease = {"type": "raft", "hostname": self.name, "advertise-url": self.url}
        peers = [voter.url for voter in voters]
        self._write({"lease": {**lease, "candidate": self in voters, "peers": peers}}, *settings)

    def configure_static(self, primary: "Node", *settings: Settings) -> None:
        """Writes litefs.yml for a cluster with a fixed primary."""
        lease = {"type": "static", "hostname": primary.name, "advertise-url": primary.url}
        self._write({"lease": {**lease, "candidate": self is primary}}, *settings)

    def _write(self, *settings: Settings) -> None:
        """Merges the settings section by section. Later keys replace earlier ones."""
        config: dict[str, Any] = {
            "data": {"dir": str(self.home / "data")},
            "fuse": {"dir": str(self.mount)},
            "http": {"addr": f"127.0.0.1:{self.port}"},
        }
        for name, value in (item for more in settings for item in more.items()):
            config[name] = config.get(name, {}) | value if isinstance(value, dict) else value
        (self.home / "litefs.yml").write_text(json.dumps(config))  # JSON is YAML

    def start(self) -> None:
        command = [self.litefs, "mount", "--config", self.home / "litefs.yml"]
        before = self.machine.command(self.home) if self.machine else []
        self.process = Process([*before, *command], self.log, self.env, self.home)

    def is_running(self) -> bool:
        return hasattr(self, "process") and self.process.child.poll() is None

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
        return ": ready " in self.process.logged()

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

        wait(f"{db} on {self.name}", has_caught_up)

    def kill(self) -> None:
        with self.process.child as child:
            child.kill()

    def stop(self, patience: float = PATIENCE) -> None:
        """Ends the node if it runs, and clears its mount point. Its data stays."""
        if self.is_running():
            stop([self.process], patience)
        unmount(self.mount)
        # A node that was killed leaves its mount point immutable.
        subprocess.run(["chattr", "-i", self.mount], capture_output=True)

    def remove(self) -> None:
        """Ends the node, and frees its disk space."""
        self.stop()
        if self.machine:
            self.machine.remove(self.home)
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
        self.voter_count = voter_count
        self.nodes: list[Node] = []

    def __enter__(self) -> Self:
        """Returns once all nodes vote and one is the primary."""
        try:
            for port in free_ports(self.voter_count):
                self._add(port)
            for node in self.nodes:
                self._start(node)
            wait("a primary", self.is_formed, 0.02)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        stop([node.process for node in self.nodes if node.is_running()])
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
        self._start(node := self._add(None))
        return node

    def _add(self, port: int | None) -> Node:
        home = self.top / f"node{len(self.nodes)}"
        self.nodes.append(Node(need(self.litefs), home, port, self.env, self.machine))
        return self.nodes[-1]

    def _start(self, node: Node) -> None:
        node.configure(self.nodes[: self.voter_count], self.settings)
        node.start()
