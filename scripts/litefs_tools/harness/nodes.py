"""Starts litefs nodes on this machine, for the benchmarks and for the scripts in scripts/.

with Cluster(litefs, directory, 3, {"durability": "quorum"}) as cluster:
    cluster.primary.cli("status")
"""

import json
import re
import shlex
import signal
import subprocess
import urllib.request
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from string import ascii_lowercase
from typing import Any, Self

from .commands import Done, attempt, output, run
from .errors import Failure
from .machines import Machine
from .processes import Process, free_port, stop, unmount
from .programs import need
from .waiting import LONG_PATIENCE, SHORT_PAUSE, wait_for

Settings = Mapping[str, Any]
WITHOUT_PASSTHROUGH: Settings = {"fuse": {"passthrough": "off"}}
SECRET = "the-same-secret-on-every-node-of-this-check"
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
        self.port = port or free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        self.mount.mkdir(parents=True)
        self.data, self.is_paused = home / "data", False
        self.secret = home / "litefs.secret"
        self.secret.touch(0o600)
        self.secret.write_text(SECRET)

    @cached_property
    def proxy_port(self) -> int:
        return free_port()

    @cached_property
    def program_port(self) -> int:
        return free_port()

    def proxied(self, *program: object, **keys: object) -> Settings:
        """Returns the settings of a proxy, and of a program that listens at `program_port`."""
        proxy = {"addr": f"127.0.0.1:{self.proxy_port}", "target": f"127.0.0.1:{self.program_port}"}
        line = {"exec": shlex.join(map(str, program))} if program else {}
        return {"proxy": {**proxy, "db": "app.db", **keys}, **line}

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
            "data": {"dir": str(self.data)},
            "fuse": {"dir": str(self.mount)},
            "http": {"addr": f"127.0.0.1:{self.port}"},
            "durability": "async",
        }
        for name, value in (item for more in settings for item in more.items()):
            config[name] = config.get(name, {}) | value if isinstance(value, dict) else value
        # Named, so that a node of 0.6.0 finds it too.
        config.setdefault("security", {"secret-file": str(self.secret)})
        (self.home / "litefs.yml").write_text(json.dumps(config))  # JSON is YAML

    def start(self) -> None:
        if self.machine and not hasattr(self, "process"):
            self.machine.make(self.home)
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

    def attempt(self, *words: object) -> Done:
        return attempt(self.litefs, *words, "--url", self.url)

    def cli(self, *words: object) -> Any:
        """Runs a command of litefs at this node, and returns its JSON."""
        return json.loads(output(self.attempt(*words, "--json")))

    def metric(self, name: str) -> float:
        with HTTP.open(f"{self.url}/metrics", timeout=90) as response:
            found = re.search(rf"^{re.escape(name)} (\S+)$", response.read().decode(), re.M)
        if not found:
            raise Failure(f"{self.name} has no metric {name}")
        return float(found[1])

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

        wait_for(f"{db} on {self.name}", has_caught_up, LONG_PATIENCE, pause=SHORT_PAUSE)

    def kill(self) -> None:
        with self.process.child as child:
            child.kill()

    def pause(self) -> None:
        self.is_paused = True
        self.process.child.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        self.process.child.send_signal(signal.SIGCONT)
        self.is_paused = False

    def crash(self) -> None:
        """Kills the node, and clears its mount point. Its data stays."""
        self.kill()
        self.is_paused = False
        self.stop()

    def stop(self, patience: float = LONG_PATIENCE) -> None:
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
        attempt("rm", "-rf", "--one-file-system", self.data)


class Cluster:
    """A context manager that runs the voters a, b, c and so on, or with none a static primary.

    Each litefs.yml gets `settings`, and then what `own` returns for its node.
    """

    primary: Node  # as last found

    def __init__(
        self,
        litefs: Path,
        top: Path,
        voter_count: int = 1,
        settings: Settings | None = None,
        env: Mapping[str, str] | None = None,
        machine: Machine | None = None,
        own: Callable[[Node], Settings] = lambda _: {},
        patience: float = LONG_PATIENCE,
    ) -> None:
        self.litefs, self.top, self.settings, self.env = need(litefs), top, settings or {}, env
        self.machine, self.own, self.patience = machine, own, patience
        self.nodes = [self._node(name) for name in ascii_lowercase[: voter_count or 1]]
        self.voters = self.nodes[:voter_count]
        for node in self.nodes:
            self._configure(node)

    def __enter__(self) -> Self:
        try:
            for node in self.nodes:
                node.start()
            self.wait_until_ready()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for node in self.running():
            node.resume()
        stop([node.process for node in self.running()], self.patience)
        for node in self.nodes:
            node.remove()

    def _node(self, name: str) -> Node:
        return Node(self.litefs, self.top / name, env=self.env, machine=self.machine)

    def _configure(self, node: Node, *more: Settings) -> None:
        if self.voters:
            node.configure(self.voters, self.settings, self.own(node), *more)
        else:
            node.configure_static(self.nodes[0], self.settings, self.own(node), *more)

    def add_replica(self, *settings: Settings) -> Node:
        """Starts a node that does not vote, and does not wait for it."""
        self.nodes.append(node := self._node(f"replica{len(self.nodes)}"))
        self._configure(node, *settings)
        node.start()
        return node

    def crash(self) -> None:
        """Kills all nodes at once."""
        running = self.running()
        for step in (Node.pause, Node.crash):
            for node in running:
                step(node)

    def running(self) -> list[Node]:
        return [node for node in self.nodes if node.is_running()]

    def awake(self) -> list[Node]:
        return [node for node in self.running() if not node.is_paused]

    def wait_for(self, what: str, is_so: Callable[[], object]) -> None:
        wait_for(what, is_so, self.patience, pause=0.02)

    def is_formed(self) -> bool:
        """Returns whether all nodes are ready, one is the primary, and all voters vote."""
        if not (all(node.is_ready() for node in self.nodes) and self._look_for_primary()):
            return False
        if not self.voters:
            return True
        state = self.primary.ask("/v1/cluster")
        return len(state.get("voters", [])) == len(self.voters) and not state["isChanging"]

    def wait_until_ready(self) -> None:
        self.wait_for("a primary, and all nodes to be ready and to vote", self.is_formed)

    def _look_for_primary(self) -> bool:
        if found := next(filter(Node.is_primary, self.awake()), None):
            self.primary = found
        return found is not None

    def find_primary(self) -> Node:
        """Waits until a node that is not paused is the primary."""
        self.wait_for("a primary", self._look_for_primary)
        return self.primary

    def replicas(self) -> list[Node]:
        primary = self.find_primary()
        return [node for node in self.awake() if node is not primary]

    @property
    def in_order(self) -> list[Node]:
        """All nodes, with `primary` first."""
        return sorted(self.nodes, key=lambda node: node is not self.primary)

    def catch_up(self, db: str) -> None:
        """Waits until all nodes that are awake have one position, or all lack the database."""

        def are_equal() -> bool:
            return len({node.position(db) for node in self.awake()}) == 1

        self.wait_for(f"all nodes to have the same {db}", are_equal)


def make_secret(litefs: Path, top: Path) -> dict[str, str]:
    """Returns the section `security`. Clients find ca.pem, read.token and admin.token in `top`."""
    secret, tokens = top / "secret", top / "tokens"
    run(litefs, "secret", "new", secret)
    (top / "ca.pem").write_text(run(litefs, "secret", "authority", secret))
    for role in ("read", "admin"):
        (top / f"{role}.token").write_text(run(litefs, "token", "new", role, role, tokens))
    return {"secret-file": str(secret), "tokens-file": str(tokens)}
