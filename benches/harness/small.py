"""Measures what a small machine feels: memory, and the cost of idle databases.

Three voters run with default settings. Memory is anonymous memory, and a peak is the most resident
memory without the program file. Each cell has the primary, and then the higher of the replicas.
"""

import sqlite3
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from . import report
from .growth import DB, both, connect, cpu_percent
from .nodes import WITHOUT_PASSTHROUGH, Cluster, Node, Settings
from .options import Options
from .processes import Failure, scratch, seconds, wait
from .report import number

QUORUM: Settings = {"durability": "quorum"}
VARIANTS: dict[str, Settings] = {
    "`async`": {},
    "`quorum`": QUORUM,
    "`async`, no passthrough": WITHOUT_PASSTHROUGH,
    "`quorum`, no passthrough": {**QUORUM, **WITHOUT_PASSTHROUGH},
}
ROWS = """with recursive n(i) as (select 1 union all select i + 1 from n limit ?)
    insert into t select randomblob(?) from n"""
# A node returns freed memory within this many seconds.
SETTLING = 5


def run(options: Options) -> None:
    for table in (memory, idle_databases):
        try:
            table(options)
        except (Failure, sqlite3.Error, subprocess.CalledProcessError) as failure:
            report.row(f"the next step failed: {str(failure).splitlines()[0]}")
            report.failed(table.__name__, Failure(failure))


@contextmanager
def three(options: Options, settings: Settings) -> Iterator[Cluster]:
    with scratch() as top, Cluster(options.litefs, top, 3, settings) as cluster:
        yield cluster


def by_role(cluster: Cluster, figure: Callable[[Node], float]) -> str:
    others = (figure(node) for node in cluster.nodes if node is not cluster.primary)
    return both([figure(cluster.primary), max(others)])


def anonymous_mb(node: Node) -> float:
    return node.process.memory_mb("RssAnon")


def peak_mb(node: Node) -> float:
    return node.process.memory_mb("VmHWM") - node.process.memory_mb("RssFile")


def catch_up(cluster: Cluster, db: str) -> None:
    for node in cluster.nodes:
        node.catch_up(cluster.primary, db)


def peak_during(cluster: Cluster, work: Callable[[], object]) -> str:
    for node in cluster.nodes:
        Path(f"/proc/{node.process.child.pid}/clear_refs").write_text("5")  # resets VmHWM
    work()
    catch_up(cluster, DB)
    time.sleep(SETTLING)  # the log is compacted
    return by_role(cluster, peak_mb)


def memory(options: Options) -> None:
    report.table(
        "Memory in MB: primary; replica",
        "",
        "idle",
        "peak: 5,000 small commits",
        "peak: a transaction of 60 MB",
        "peak: one of 200 MB",
        "peak: `VACUUM` of 260 MB",
        "idle again",
    )
    for name, settings in VARIANTS.items():
        with three(options, settings) as cluster:
            report.row(name, *memory_cells(cluster))


def memory_cells(cluster: Cluster) -> list[str]:
    with connect(cluster.primary.mount / DB) as db:
        db.execute("create table t(v)")
        catch_up(cluster, DB)
        steps: list[Callable[[], object]] = [
            lambda: [db.execute(ROWS, [1, 100]) for _ in range(5000)],
            lambda: db.execute(ROWS, [600, 100_000]),
            lambda: db.execute(ROWS, [2000, 100_000]),
            lambda: db.execute("vacuum"),
        ]
        idle = by_role(cluster, anonymous_mb)
        peaks = [peak_during(cluster, step) for step in steps]
        return [idle, *peaks, by_role(cluster, anonymous_mb)]


def idle_databases(options: Options) -> None:
    report.table(
        "Databases that were used, and are idle",
        "databases",
        "memory of primary; replica, MB",
        "primary; replica, CPU seconds a minute",
        "handoff, s",
    )
    steps = options.database_counts
    with three(options, {}) as cluster:
        for before, count in zip([0, *steps], steps, strict=False):
            for index in range(before, count):
                with connect(cluster.primary.mount / f"{index}.db") as db:
                    db.executescript("create table t(v); insert into t values(randomblob(20000))")
            catch_up(cluster, f"{count - 1}.db")
            time.sleep(SETTLING + count / 200)
            used = by_role(cluster, anonymous_mb)
            percents = cpu_percent(cluster.nodes, lambda: time.sleep(SETTLING))
            cpu = dict(zip(cluster.nodes, (percent * 0.6 for percent in percents), strict=True))
            cells = used, by_role(cluster, cpu.__getitem__), number(handoff_seconds(cluster))
            report.row(number(count), *cells)


def handoff_seconds(cluster: Cluster) -> float:
    command = [str(cluster.litefs), "handoff", "-url", cluster.primary.url]
    took = seconds(lambda: subprocess.run(command, check=True, capture_output=True))
    wait("the next primary", cluster.is_formed, 0.02)
    return took
