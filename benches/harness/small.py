"""Measures what a small machine feels: memory, and the cost of idle databases.

Three voters run with default settings. Memory is anonymous memory, and a peak is the most resident
memory without the program file. Each cell has the primary, and then the higher of the replicas.
"""

import sqlite3
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from . import report
from .growth import DB, both, connect
from .nodes import HTTP, WITHOUT_PASSTHROUGH, Cluster, Node, Settings
from .options import Options
from .processes import Failure, scratch, seconds, stop, wait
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
# A node saves the page checksums of a database within this many seconds after its last commit.
SAVING = 40
# How many seconds an idle node is watched.
WATCHING = 20
IN_USE = "0.db"


def run(options: Options) -> None:
    for table, is_wanted in ((memory, options.sizes_mb), (idle_databases, options.database_counts)):
        try:
            if is_wanted:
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
        "memory, MB",
        "CPU seconds a minute",
        "wake-ups a second",
        "`/metrics`, KB",
        "handoff, s",
        "failover, s",
        "start after a kill, s",
    )
    steps = options.database_counts
    with three(options, {}) as cluster:
        for before, count in zip([0, *steps], steps, strict=False):
            with ThreadPoolExecutor(4) as pool:
                list(pool.map(partial(create, cluster), range(before, count)))
            catch_up(cluster, f"{count - 1}.db")
            time.sleep(SAVING)
            wait("a primary", cluster.is_formed, 0.1)
            report.row(number(count), *idle_cells(cluster), *change_cells(cluster))


def create(cluster: Cluster, index: int) -> None:
    """Makes a database on the primary. On a busy machine the role may move meanwhile."""

    def is_made() -> bool:
        try:
            with connect(cluster.primary.mount / f"{index}.db") as db:
                db.execute("create table if not exists t(v)")
                db.execute("insert into t values(randomblob(20000))")
        except sqlite3.OperationalError:
            wait("a primary", cluster.is_formed, 0.1)
            return False
        return True

    wait(f"{index}.db", is_made)


def idle_cells(cluster: Cluster) -> list[str]:
    used = by_role(cluster, anonymous_mb)
    before = {node: (node.process.cpu_seconds(), wake_ups(node)) for node in cluster.nodes}
    took = seconds(lambda: time.sleep(WATCHING))
    cpu = by_role(cluster, lambda node: (node.process.cpu_seconds() - before[node][0]) / took * 60)
    woken = by_role(cluster, lambda node: (wake_ups(node) - before[node][1]) / took)
    with HTTP.open(f"{cluster.primary.url}/metrics") as response:
        return [used, cpu, woken, number(len(response.read()) / 1000)]


def wake_ups(node: Node) -> int:
    """Returns how often the daemon's living threads have gone to sleep."""
    count = 0
    for status in Path(f"/proc/{node.process.child.pid}/task").glob("*/status"):
        with suppress(OSError):  # the thread has ended
            count += int(status.read_text().partition("\nvoluntary_ctxt_switches:")[2].split()[0])
    return count


def change_cells(cluster: Cluster) -> list[str]:
    """Measures a handoff, a failover, and the start of the node that was killed for it."""
    wait("a primary", cluster.is_formed, 0.1)
    command = [str(cluster.litefs), "handoff", "-url", cluster.primary.url]
    others = [node for node in cluster.nodes if node is not cluster.primary]

    def hand_off() -> None:
        subprocess.run(command, check=True, capture_output=True)
        commit_on_next_primary(cluster, others)

    handoff = timed(cluster.nodes, hand_off)
    wait("all voters", cluster.is_formed, 0.02)
    time.sleep(SETTLING)

    killed = cluster.primary
    others = [node for node in cluster.nodes if node is not killed]
    killed.process.child.kill()
    failover = timed(others, lambda: commit_on_next_primary(cluster, others))
    stop([killed.process])
    time.sleep(SETTLING)

    def start() -> None:
        wait("the start", killed.is_ready, 0.02)
        killed.catch_up(cluster.primary, IN_USE)

    killed.start()
    started = timed([killed], start)
    wait("all voters", cluster.is_formed, 0.02)
    return [handoff, failover, started]


def commit_on_next_primary(cluster: Cluster, nodes: list[Node]) -> None:
    """Returns once one of `nodes` has taken a commit, and the others of them show it."""
    wait("the next primary", lambda: any(node.is_primary() for node in nodes), 0.01)
    cluster.primary = next(node for node in nodes if node.is_primary())
    with connect(cluster.primary.mount / IN_USE) as db:
        db.execute("insert into t values(0)")
    for node in nodes:
        node.catch_up(cluster.primary, IN_USE)


def timed(nodes: list[Node], work: Callable[[], object]) -> str:
    """Returns the seconds of `work`, and in brackets the CPU seconds of the busiest daemon."""
    before = {node: node.process.cpu_seconds() for node in nodes}
    took = seconds(work)
    cpu = max(node.process.cpu_seconds() - before[node] for node in nodes)
    return f"{number(took)} ({number(cpu)})"
