"""Measures the cost of idle databases, for three voters with default settings.

Memory is anonymous memory. A cell with two figures has the primary, and then the higher of the
replicas.
"""

import sqlite3
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

from litefs_tools.harness import report
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.nodes import HTTP, Cluster, Node
from litefs_tools.harness.processes import scratch, seconds, stop
from litefs_tools.harness.report import number
from litefs_tools.harness.waiting import LONG_PATIENCE, SHORT_PAUSE, wait_for

from .capped import SETTLING, anonymous_mb, by_role, catch_up
from .growth import connect
from .options import Options

# A node saves the page checksums of a database within this many seconds after its last commit.
SAVING = 40
# How many seconds an idle node is watched.
WATCHING = 20
IN_USE = "0.db"


def run(options: Options) -> None:
    try:
        idle_databases(options)
    except (Failure, sqlite3.Error, subprocess.CalledProcessError) as failure:
        report.row(f"the next step failed: {str(failure).splitlines()[0]}")
        report.failed("idle_databases", Failure(failure))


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
    with scratch() as top, Cluster(options.litefs, top, 3) as cluster:
        for before, count in zip([0, *steps], steps, strict=False):
            with ThreadPoolExecutor(4) as pool:
                list(pool.map(partial(create, cluster), range(before, count)))
            catch_up(cluster, f"{count - 1}.db")
            time.sleep(SAVING)
            wait_for("a primary", cluster.is_formed, LONG_PATIENCE, pause=0.1)
            report.row(number(count), *idle_cells(cluster), *change_cells(cluster))


def create(cluster: Cluster, index: int) -> None:
    """Makes a database on the primary. On a busy machine the role may move meanwhile."""

    def is_made() -> bool:
        try:
            with connect(cluster.primary.mount / f"{index}.db") as db:
                db.execute("create table if not exists t(v)")
                db.execute("insert into t values(randomblob(20000))")
        except sqlite3.OperationalError:
            wait_for("a primary", cluster.is_formed, LONG_PATIENCE, pause=0.1)
            return False
        return True

    wait_for(f"{index}.db", is_made, LONG_PATIENCE, pause=SHORT_PAUSE)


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
    wait_for("a primary", cluster.is_formed, LONG_PATIENCE, pause=0.1)
    command = [str(cluster.litefs), "handoff", "-url", cluster.primary.url]
    others = [node for node in cluster.nodes if node is not cluster.primary]

    def hand_off() -> None:
        subprocess.run(command, check=True, capture_output=True)
        commit_on_next_primary(cluster, others)

    handoff = timed(cluster.nodes, hand_off)
    wait_for("all voters", cluster.is_formed, LONG_PATIENCE, pause=0.02)
    time.sleep(SETTLING)

    killed = cluster.primary
    others = [node for node in cluster.nodes if node is not killed]
    killed.process.child.kill()
    failover = timed(others, lambda: commit_on_next_primary(cluster, others))
    stop([killed.process])
    time.sleep(SETTLING)

    def start() -> None:
        wait_for("the start", killed.is_ready, LONG_PATIENCE, pause=0.02)
        killed.catch_up(cluster.primary, IN_USE)

    killed.start()
    started = timed([killed], start)
    wait_for("all voters", cluster.is_formed, LONG_PATIENCE, pause=0.02)
    return [handoff, failover, started]


def commit_on_next_primary(cluster: Cluster, nodes: list[Node]) -> None:
    """Returns once one of `nodes` has taken a commit, and the others of them show it."""
    wait_for(
        "the next primary",
        lambda: any(node.is_primary() for node in nodes),
        LONG_PATIENCE,
        pause=0.01,
    )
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
