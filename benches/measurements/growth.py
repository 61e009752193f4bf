"""Measures what grows with the size of a database, the number of databases, and that of replicas.

Each table grows one cluster from step to step, and measures each step once. Memory is the daemon's
resident set, without the kernel's page cache.
"""

import os
import sqlite3
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from statistics import mean

from litefs_tools.harness import report
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.nodes import Cluster, Node
from litefs_tools.harness.processes import scratch, seconds, stop
from litefs_tools.harness.report import number
from litefs_tools.harness.waiting import LONG_PATIENCE, SHORT_PAUSE, wait_for

from . import sqlbench
from .options import Options

INSERT = "ins1-wal-normal"
DB = "a.db"


def run(options: Options) -> None:
    for table, steps in (
        (sizes, options.sizes_mb),
        (databases, options.database_counts),
        (replicas, options.replica_counts),
    ):
        try:
            if steps:
                with scratch() as top, Cluster(options.litefs, top) as cluster:
                    table(cluster, steps, options.seconds)
        except (Failure, sqlite3.Error) as failure:
            report.row(f"the next step failed: {str(failure).splitlines()[0]}")
            report.failed(table.__name__, Failure(failure))


def connect(path: Path) -> closing[sqlite3.Connection]:
    db = sqlite3.connect(path, isolation_level=None, timeout=30)
    db.executescript("pragma journal_mode=wal; pragma synchronous=normal")
    return closing(db)


def insert_rate(node: Node, duration: float) -> float:
    return sqlbench.run(node.mount, INSERT, duration, DB)[INSERT].rate


def cpu_percent(nodes: Sequence[Node], work: Callable[[], object]) -> list[float]:
    """Returns how much of a core each daemon uses during `work`."""
    before = [node.process.cpu_seconds() for node in nodes]
    took = seconds(work)
    after = [node.process.cpu_seconds() for node in nodes]
    return [(end - start) / took * 100 for start, end in zip(before, after, strict=True)]


def restart_seconds(primary: Node, is_killed: bool = False) -> float:
    """Returns the time from a new start until the node is the primary and has taken a commit."""
    if is_killed:
        primary.process.child.kill()
    stop([primary.process])
    start = time.perf_counter()
    primary.start()
    wait_for("the primary's restart", primary.is_primary, LONG_PATIENCE, pause=SHORT_PAUSE)
    with connect(primary.mount / DB) as db:
        db.execute("insert into t(k) values(0)")
        return time.perf_counter() - start


def both(values: Sequence[float]) -> str:
    return "; ".join(map(number, values))


def sizes(cluster: Cluster, steps: list[int], duration: float) -> None:
    report.table(
        "Size of a database",
        "MB",
        "filled at, MB/s",
        "inserts a second",
        "copy to a new replica, s",
        "inserts a second meanwhile",
        "restart; after `kill -9`, s",
        "most memory of primary; replica, MB",
    )
    primary = cluster.primary
    for size_mb in steps:
        fill_rate = fill(primary.mount / DB, size_mb)
        os.sync()
        # Short, because these rows count towards the size.
        rate = insert_rate(primary, min(duration, 0.5))
        replica = cluster.add_replica()
        copy_seconds, rate_meanwhile = copy(primary, replica)
        memory = [node.process.memory_mb("VmHWM") for node in (primary, replica)]
        replica.remove()
        restarts = [restart_seconds(primary), restart_seconds(primary, is_killed=True)]
        numbers = map(number, (size_mb, fill_rate, rate, copy_seconds, rate_meanwhile))
        report.row(*numbers, both(restarts), both(memory))


def fill(path: Path, size_mb: int) -> float:
    """Adds random bytes in transactions of 2 MB, up to the size. Returns the MB a second."""
    with connect(path) as db:
        db.execute("create table if not exists filler(v)")
        missing_mb = max(2, size_mb - path.stat().st_size // 10**6)
        blob = os.urandom(2 * 10**6)
        start = time.perf_counter()
        for _ in range(missing_mb // 2):
            db.execute("insert into filler values(?)", [blob])
    return missing_mb / (time.perf_counter() - start)


def copy(primary: Node, replica: Node) -> tuple[float, float]:
    """Returns the seconds until a new replica has the database, and a writer's rate meanwhile."""
    rates: list[float] = []
    with ThreadPoolExecutor() as pool:
        copied = pool.submit(
            seconds,
            lambda: wait_for("the copy", lambda: replica.position(DB), LONG_PATIENCE, pause=0.02),
        )
        while not rates or not copied.done():
            rates.append(insert_rate(primary, 0.5))
    replica.catch_up(primary, DB)
    return copied.result(), mean(rates)


def databases(cluster: Cluster, steps: list[int], duration: float) -> None:
    report.table(
        "Number of databases, with one replica",
        "databases",
        "a new one is on both nodes, ms",
        "inserts a second into one",
        "idle primary; replica, % of a core",
        "memory of primary; replica, MB",
        "open files of the primary",
        "restart, s",
    )
    nodes = primary, replica = cluster.primary, cluster.add_replica()
    wait_for("the replica", replica.is_ready, LONG_PATIENCE, pause=SHORT_PAUSE)
    names = [DB, *(f"{index}.db" for index in range(1, steps[-1]))]
    for before, count in zip([0, *steps], steps, strict=False):
        each_ms = seconds(partial(create, primary, replica, names[before:count])) * 1000
        each_ms /= count - before
        os.sync()
        rate = insert_rate(primary, duration)
        replica.catch_up(primary, DB)
        time.sleep(duration)  # the nodes finish what the writes left to do
        idle = cpu_percent(nodes, partial(time.sleep, 2 * duration))
        memory = [node.process.memory_mb() for node in nodes]
        file_count = len(os.listdir(f"/proc/{primary.process.child.pid}/fd"))
        restart = restart_seconds(primary)
        replica.catch_up(primary, DB)
        cells = [*map(number, (count, each_ms, rate)), both(idle), both(memory)]
        report.row(*cells, number(file_count), number(restart))


def create(primary: Node, replica: Node, names: list[str]) -> None:
    for name in names:
        with connect(primary.mount / name) as db:
            db.executescript("create table small(v); insert into small values(1)")
    for name in names:
        replica.catch_up(primary, name)


def replicas(cluster: Cluster, steps: list[int], duration: float) -> None:
    report.table(
        "Number of replicas",
        "replicas",
        "inserts a second",
        "at 1000 a second: primary; each replica, % of a core",
        "until the newest shows a row: median; 99 %, ms",
        "memory of primary; each replica, MB",
    )
    primary = cluster.primary
    for count in steps:
        while len(cluster.nodes) <= count:
            wait_for("a replica", cluster.add_replica().is_ready, LONG_PATIENCE, pause=SHORT_PAUSE)
        followers = cluster.nodes[1:]
        os.sync()
        rate = insert_rate(primary, duration)
        for replica in followers:
            replica.catch_up(primary, DB)
        memory = [node.process.memory_mb() for node in cluster.nodes]
        (primary.mount / DB).unlink()  # or each new replica would copy it
        cpu = cpu_percent(cluster.nodes, partial(paced_inserts, primary, duration))
        _, *lag_us = sqlbench.run(primary.mount, f"lag:{followers[-1].mount}", duration)["lag"]
        report.row(
            *map(number, (count, rate)),
            both([cpu[0], mean(cpu[1:])]),
            both([us / 1000 for us in lag_us]),
            both([memory[0], mean(memory[1:])]),
        )


def paced_inserts(primary: Node, duration: float) -> None:
    sqlbench.run(primary.mount, f"{INSERT}@1000", duration)
