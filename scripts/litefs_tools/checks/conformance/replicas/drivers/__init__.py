"""As on a plain directory, on a replica: real drivers, with their defaults.

One story is told twice, in a plain directory and on three nodes, and each answer is compared. A
program writes on the primary, and programs read on all nodes. Then the role moves, and moves back.
"""

import contextlib
import itertools
import sqlite3
from pathlib import Path
from typing import NamedTuple

from litefs_tools.harness.commands import output
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.nodes import Cluster

from ..cluster import Setup
from ..tally import Tally
from .catalog import DRIVERS, NOT_INSTALLED
from .client import Client

QUERIES = {
    "rows": "SELECT group_concat(note || length(filler)) FROM notes",
    "mode": "PRAGMA journal_mode",
    "integrity": "PRAGMA integrity_check",
}
PHASES = {"at first": 0, "after a handoff": 1, "after the handoff back": 0}  # the primary's index


class Case(NamedTuple):
    mode: str
    way: str  # of Client.open, or "pragma": the default, and PRAGMA journal_mode=MODE
    lifetime: str  # "kept": a connection on each node stays open through the story


class Plain:
    def __init__(self, path: Path) -> None:
        self.paths = [path] * 3

    def make_primary(self, index: int) -> None:
        """A plain directory has no roles."""

    def catch_up(self) -> None:
        """A plain directory is never behind."""


class Replicated:
    def __init__(self, cluster: Cluster, name: str) -> None:
        cluster.wait_until_ready()
        self.cluster, self.name, self.nodes = cluster, name, cluster.in_order
        self.paths = [node.mount / name for node in self.nodes]

    def make_primary(self, index: int) -> None:
        if not (node := self.nodes[index]).is_primary():
            output(node.attempt("handoff", "--to", node.name))
            self.cluster.wait_for(f"node {node.name} to be the primary", node.is_primary)

    def catch_up(self) -> None:
        self.cluster.wait_for(self.name, lambda: all(it.position(self.name) for it in self.nodes))
        self.cluster.catch_up(self.name)


class Story:
    def __init__(self, case: Case, place: Plain | Replicated, clients: list[Client]) -> None:
        self.case, self.place = case, place
        self.visitor = clients[0]
        self.keepers = clients[1:] if case.lifetime == "kept" else []
        self.answers: dict[str, str] = {}

    def tell(self) -> dict[str, str]:
        with contextlib.closing(sqlite3.connect(self.place.paths[0])) as db:
            db.executescript(
                f"PRAGMA journal_mode={self.case.mode};"
                "CREATE TABLE notes AS SELECT 'created' AS note, '' AS filler"
            )
        self.place.catch_up()
        for index, keeper in enumerate(self.keepers):
            self.open(f"kept on node {index}", keeper, index, self.case.way)
        for phase, primary in PHASES.items():
            self.place.make_primary(primary)
            self.read(phase, primary)
            self.write(phase, primary)
            self.place.catch_up()
            self.read(f"{phase} and a write", primary)
        for index, keeper in enumerate(self.keepers):
            self.answers[f"kept on node {index}, close"] = keeper.close()
        for suffix in ("", "-wal", "-shm"):
            Path(f"{self.place.paths[0]}{suffix}").unlink(missing_ok=True)
        return {f"{' '.join(self.case)}: {step}": said for step, said in self.answers.items()}

    def open(self, step: str, client: Client, index: int, way: str) -> None:
        path = self.place.paths[index]
        self.answers[f"{step}, open"] = client.open("default" if way == "pragma" else way, path)
        if way == "pragma":
            self.answers[f"{step}, pragma"] = client.query(f"PRAGMA journal_mode={self.case.mode}")

    def write(self, phase: str, primary: int) -> None:
        step, way = f"{phase}, writer", self.case.way
        insert = f"INSERT INTO notes VALUES ('{phase}', zeroblob(20000))"
        if self.keepers and way != "readonly":
            self.answers[step] = self.keepers[primary].execute(insert)
            return
        self.open(step, self.visitor, primary, "default" if way == "readonly" else way)
        self.answers[step] = self.visitor.execute(insert)
        self.answers[f"{step}, close"] = self.visitor.close()

    def read(self, phase: str, primary: int) -> None:
        for index in range(3):
            step = f"{phase}, {'primary' if index == primary else 'replica'} {index}"
            self.open(step, self.visitor, index, self.case.way)
            for name, sql in QUERIES.items():
                self.answers[f"{step}, {name}"] = self.visitor.query(sql)
                if self.keepers:
                    self.answers[f"{step}, kept, {name}"] = self.keepers[index].query(sql)
            self.answers[f"{step}, close"] = self.visitor.close()


def compare(name: str, clients: list[Client], cluster: Cluster, top: Path, tally: Tally) -> None:
    driver = DRIVERS[name]
    for mode in driver.modes:
        plain: dict[str, str] = {}
        mount: dict[str, str] = {}
        for way, lifetime in itertools.product(driver.ways, ("short", "kept")):
            if (mode, way) == ("wal", "nolock"):  # SQLite has no WAL without locks
                continue
            case = Case(mode, way, lifetime)
            file = f"{name}-{'-'.join(case)}.db"
            plain |= Story(case, Plain(top / file), clients).tell()
            mount |= Story(case, Replicated(cluster, file), clients).tell()
        # Two equal errors would show nothing.
        if errors := [item for item in plain.items() if not item[1].startswith("ok")]:
            raise Failure(f"the client fails in a plain directory: {errors[0]}")
        tally.compare(f"{name}, {mode}", plain, mount)


def check(setup: Setup, top: Path, names: list[str], tally: Tally) -> None:
    for name in names:
        if name in NOT_INSTALLED:
            tally.skip(*NOT_INSTALLED[name])
        try:
            command = DRIVERS[name].install()
        except Failure as error:
            tally.skip(name, error)
            continue
        try:
            with setup.cluster(top / name) as cluster, contextlib.ExitStack() as stack:
                clients = [stack.enter_context(Client(command)) for _ in range(4)]
                compare(name, clients, cluster, top, tally)
        except (Failure, OSError, sqlite3.Error) as error:
            tally.add(name, 1, [str(error)])
