"""The systems whose commits `peers` compares, and what each promises at commit.

Each has its default settings, except for the one in its title. All get the table and the rows of
sqlbench's `ins` workloads.
"""

import json
import sqlite3
import tomllib
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

from litefs_tools.harness.errors import Failure
from litefs_tools.harness.nodes import WITHOUT_PASSTHROUGH, Cluster, Settings
from litefs_tools.harness.paths import BENCHES, LITESTREAM
from litefs_tools.harness.processes import Process, free_ports, scratch
from litefs_tools.harness.programs import HIQLITE, compiled, need, output

from . import sqlbench
from .clients import CHOSEN, PRIMARY, Site, busy_app
from .directories import floor
from .sqlbench import Result

NODE_COUNT = 3
# sqlbench's table, under the names of busy-app.c.
INDEXED_NOTES = """PRAGMA journal_mode = WAL;
CREATE TABLE notes(id INTEGER PRIMARY KEY, k INT DEFAULT (abs(random()) % 100000), body BLOB);
CREATE INDEX notes_by_k ON notes(k)"""


class Load(NamedTuple):
    rows: int  # in a transaction
    connections: int


# Commits for some seconds.
Commit = Callable[[Load, float], Result]


class System(NamedTuple):
    title: str
    promise: str
    # Takes the litefs program and an empty directory.
    start: Callable[[Path, Path], AbstractContextManager[Commit]]


def insert(directory: Path, synchronous: str, load: Load, seconds: float, db: str = "") -> Result:
    workload = f"ins{load.rows}-wal-{synchronous}+{load.connections}"
    return sqlbench.run(directory, workload, seconds, db)[workload]


@contextmanager
def sqlite(synchronous: str, _litefs: Path, top: Path) -> Iterator[Commit]:
    yield partial(insert, top, synchronous)


@contextmanager
def litefs(durability: str, settings: Settings, program: Path, top: Path) -> Iterator[Commit]:
    with Cluster(program, top, NODE_COUNT, {"durability": durability, **settings}) as cluster:
        dbs: list[str] = []

        def commit(load: Load, seconds: float) -> Result:
            dbs.append(f"{len(dbs)}.db")
            result = insert(cluster.primary.mount, "normal", load, seconds, dbs[-1])
            for node in cluster.nodes:
                node.catch_up(cluster.primary, dbs[-1])
            return result

        yield commit


@contextmanager
def gated(program: Path, top: Path) -> Iterator[Commit]:
    """The gate holds responses, so each connection is an HTTP client of the primary's proxy."""
    with Site(program, top, NODE_COUNT, CHOSEN, own=busy_app) as site:
        site.create_tables(INDEXED_NOTES)

        def commit(load: Load, seconds: float) -> Result:
            if load.rows != 1:
                raise Failure("busy-app commits only single rows")
            clients = compiled("busy-clients")
            line = output(clients, site.port(PRIMARY), load.connections, seconds)
            site.catch_up()
            return sqlbench.parse(line)[1]

        yield commit


@contextmanager
def quorum_floor(_litefs: Path, top: Path) -> Iterator[Commit]:
    with floor(top, "passthrough-quorum", None) as directory:
        yield partial(insert, directory.path, "normal")


@contextmanager
def litestream(_litefs: Path, top: Path) -> Iterator[Commit]:
    def commit(load: Load, seconds: float) -> Result:
        with scratch(top) as home:
            db, backup, config = home / "a.db", home / "backup", home / "litestream.yml"
            with closing(sqlite3.connect(db)) as connection:
                connection.execute("pragma journal_mode=wal")
            dbs = [{"path": str(db), "replica": {"path": str(backup)}}]
            config.write_text(json.dumps({"dbs": dbs, "logging": {"stderr": True}}))
            command = [need(LITESTREAM), "replicate", "-config", config]
            with Process(command, home / "log") as process:
                process.wait_for("the first backup", lambda: any(backup.rglob("*.ltx")))
                result = insert(home, "normal", load, seconds, db.name)
                process.check_is_running()
                return result

    yield commit


@contextmanager
def embedded(program: Path, args: list[str], top: Path) -> Iterator[Commit]:
    """Starts the nodes of a library. Node 1 is the leader, and runs the load itself."""
    with ExitStack() as stack:
        nodes = []
        for node_id in range(1, NODE_COUNT + 1):
            home = top / f"node{node_id}"
            (home / "data").mkdir(parents=True)
            command = [program, node_id, home / "data", *args]
            nodes.append(stack.enter_context(Process(command, home / "log")))
        leader = nodes[0]
        if leader.read_line() != "ready":
            raise leader.failure("did not say that it is ready")

        def commit(load: Load, seconds: float) -> Result:
            leader.write_line(f"{load.rows} {load.connections} {seconds}")
            _, result = sqlbench.parse(leader.read_line())
            for node in nodes:
                node.check_is_running()
            return result

        yield commit


def hiqlite(sync: str, _litefs: Path, top: Path) -> AbstractContextManager[Commit]:
    addresses = [f"127.0.0.1:{port}" for port in free_ports(2 * NODE_COUNT)]
    pairs = [",".join(addresses[index::NODE_COUNT]) for index in range(NODE_COUNT)]
    return embedded(need(HIQLITE), [sync, *pairs], top)


def dqlite(_litefs: Path, top: Path) -> AbstractContextManager[Commit]:
    ports = [str(port) for port in free_ports(NODE_COUNT)]
    return embedded(compiled("dqlite-node", "-ldqlite"), ports, top)


def version(name: str) -> str:
    """Returns the name and version of the other project that a system is, or nothing."""
    match name.partition("-")[0]:
        case "litestream":
            return f"Litestream {output(LITESTREAM, 'version')}"
        case "hiqlite":
            manifest = tomllib.loads((BENCHES / "hiqlite/Cargo.toml").read_text())
            return f"hiqlite {manifest['dependencies']['hiqlite']['version'].lstrip('=')}"
        case "dqlite":
            return f"dqlite {output('pkg-config', '--modversion', 'dqlite')}"
    return ""


def with_and_without_passthrough(durability: str, promise: str) -> dict[str, System]:
    title = f"litefs, `{durability}`"
    without = partial(litefs, durability, WITHOUT_PASSTHROUGH)
    return {
        durability: System(title, promise, partial(litefs, durability, {})),
        f"{durability}-off": System(f"{title}, passthrough off", promise, without),
    }


# The sources of the promises are in docs/internals/performance.md.
UNSYNCED = "in one node's page cache"
MAJORITY = "**on the disks of a majority**"
SYSTEMS = {
    "gated": System("litefs, `gated`, through the proxy", MAJORITY, gated),
    "sqlite-normal": System("SQLite, `synchronous=NORMAL`", UNSYNCED, partial(sqlite, "normal")),
    "sqlite-full": System("SQLite, `synchronous=FULL`", "on one disk", partial(sqlite, "full")),
    "litestream": System("SQLite and Litestream", f"{UNSYNCED}; copied each second", litestream),
    **with_and_without_passthrough("async", f"{UNSYNCED}; sent at once"),
    **with_and_without_passthrough("bounded", f"{UNSYNCED}; at most 1 s or 1000 commits ahead"),
    "hiqlite-interval": System(
        "hiqlite, `IntervalMillis(200)`",
        "in the page caches of a majority; synced each 200 ms",
        partial(hiqlite, "interval"),
    ),
    **with_and_without_passthrough("quorum", MAJORITY),
    "quorum-floor": System("the floor, `quorum`", "nowhere: it only takes as long", quorum_floor),
    "hiqlite-immediate": System("hiqlite, `Immediate`", MAJORITY, partial(hiqlite, "immediate")),
    "dqlite": System("dqlite", MAJORITY, dqlite),
}
