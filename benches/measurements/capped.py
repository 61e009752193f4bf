"""Measures the memory of nodes in control groups of 256 MB, with default settings.

Memory is anonymous memory, and a peak is the most resident memory without the program file. Each
cell has the primary, and then the higher of the replicas. A node that is killed fails the table.
"""

import sqlite3
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from litefs_tools.harness import report
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.machines import Machine
from litefs_tools.harness.nodes import WITHOUT_PASSTHROUGH, Cluster, Node, Settings
from litefs_tools.harness.processes import scratch, seconds
from litefs_tools.harness.report import number

from .growth import DB, both, connect
from .options import Options

MEMORY_MB = 256
QUORUM: Settings = {"durability": "quorum"}
VARIANTS: dict[str, Settings] = {
    "`async`": {},
    "`quorum`": QUORUM,
    "`async`, no passthrough": WITHOUT_PASSTHROUGH,
    "`quorum`, no passthrough": {**QUORUM, **WITHOUT_PASSTHROUGH},
}
# Inserts so many rows of 100 KB.
ROWS = """with recursive n(i) as (select 1 union all select i + 1 from n limit ?)
    insert into t select randomblob(100000) from n"""
# A node compacts its log, and returns freed memory, within this many seconds.
SETTLING = 5


def run(options: Options) -> None:
    for table in (transactions, copy):
        try:
            table(options)
        except (Failure, sqlite3.Error, subprocess.CalledProcessError) as failure:
            report.row(f"the next step failed: {str(failure).splitlines()[0]}")
            report.failed(table.__name__, Failure(failure))


@contextmanager
def capped(
    options: Options, settings: Settings, count: int = 3, volume_mb: int | None = None
) -> Iterator[Cluster]:
    machine = Machine(MEMORY_MB, volume_mb)
    with scratch() as top, Cluster(options.litefs, top, count, settings, machine=machine) as made:
        yield made


def by_role(cluster: Cluster, figure: Callable[[Node], float]) -> str:
    others = (figure(node) for node in cluster.nodes if node is not cluster.primary)
    return both([figure(cluster.primary), max(others)])


def anonymous_mb(node: Node) -> float:
    return node.process.memory_mb("RssAnon")


def peak_mb(node: Node) -> float:
    return node.process.memory_mb("VmHWM") - node.process.memory_mb("RssFile")


def catch_up(cluster: Cluster, db: str = DB) -> None:
    for node in cluster.nodes:
        node.catch_up(cluster.primary, db)


def connect_readers(cluster: Cluster, stack: ExitStack) -> None:
    """Keeps the database open on each replica, as a program does."""
    catch_up(cluster)
    for node in cluster.nodes:
        stack.enter_context(connect(node.mount / DB)).execute("select 1 from t limit 1").fetchall()


def peak_during(cluster: Cluster, work: Callable[[], object]) -> str:
    for node in cluster.nodes:
        Path(f"/proc/{node.process.child.pid}/clear_refs").write_text("5")  # resets VmHWM
    work()
    catch_up(cluster)
    time.sleep(SETTLING)
    return by_role(cluster, peak_mb)


def transactions(options: Options) -> None:
    report.table(
        f"Memory in MB under a cap of {MEMORY_MB} MB: primary; replica",
        "",
        "idle",
        "peak: a transaction of 15 MB",
        "one of 60 MB",
        "`VACUUM` of 75 MB",
        "a transaction of 1 GB",
        "idle again",
    )
    for name, settings in VARIANTS.items():
        with capped(options, settings) as cluster:
            report.row(name, *transaction_cells(cluster))


def transaction_cells(cluster: Cluster) -> list[str]:
    with connect(cluster.primary.mount / DB) as db, ExitStack() as stack:
        db.execute("create table t(v)")
        connect_readers(cluster, stack)
        steps: list[Callable[[], object]] = [
            lambda: db.execute(ROWS, [150]),
            lambda: db.execute(ROWS, [600]),
            lambda: db.execute("vacuum"),
            lambda: db.execute(ROWS, [10_000]),
        ]
        idle = by_role(cluster, anonymous_mb)
        peaks = [peak_during(cluster, step) for step in steps]
        return [idle, *peaks, by_role(cluster, anonymous_mb)]


def copy(options: Options) -> None:
    report.table(
        "A new replica copies a database beside a writer of 2 MB a second",
        "database, MB",
        "page checksums, MB",
        "peak in MB: primary; replica",
        "copy, s",
    )
    for size_mb in options.sizes_mb[-2:]:
        with capped(options, {}, 1) as cluster, connect(cluster.primary.mount / DB) as db:
            db.execute("create table t(v)")
            for _ in range(size_mb // 10):
                db.execute("insert into t values(zeroblob(9900000))")
                db.execute(ROWS, [1])
            page_count = db.execute("pragma page_count").fetchone()[0]
            report.row(number(size_mb), number(page_count * 8 / 1e6), *copy_cells(cluster, db))


def copy_cells(cluster: Cluster, db: sqlite3.Connection) -> list[str]:
    def write_until_copied() -> None:
        replica = cluster.add_replica()
        while replica.position(DB) is None:
            db.execute(ROWS, [1])
            time.sleep(0.05)

    took: list[float] = []
    peaks = peak_during(cluster, lambda: took.append(seconds(write_until_copied)))
    return [peaks, number(took[0])]
