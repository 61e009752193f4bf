"""Runs clusters on small machines for long. The four variants of a table run at the same time."""

import random
import sqlite3
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from shutil import disk_usage

from litefs_tools.harness import report
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.nodes import Cluster, Settings
from litefs_tools.harness.processes import stop
from litefs_tools.harness.report import number
from litefs_tools.harness.waiting import LONG_PATIENCE, wait_for

from .capped import ROWS, VARIANTS, anonymous_mb, by_role, capped, connect_readers, peak_mb
from .growth import DB, connect
from .options import Options

VOLUME_MB = 1000
ROW_COUNT = 3000
FAILOVER_COUNT = 5


def run_hour(options: Options) -> None:
    report.table(
        "An hour of 50 small commits a second",
        "",
        "commits",
        "memory in MB at the end: primary; replica",
        "peak",
    )
    each_variant(lambda settings: small_commits(options, settings))


def run_volume(options: Options) -> None:
    report.table(
        "300 MB on volumes of 1 GB: 2 MB of updates a second for 20 minutes, and five kills",
        "",
        "commits",
        "failed for space",
        "failed otherwise",
        "least free space, MB",
    )
    each_variant(lambda settings: updates(options, settings))


def each_variant(measure: Callable[[Settings], list[str]]) -> None:
    with ThreadPoolExecutor(len(VARIANTS)) as pool:
        runs = {name: pool.submit(measure, settings) for name, settings in VARIANTS.items()}
        for name, run in runs.items():
            try:
                report.row(name, *run.result())
            except (Failure, sqlite3.Error) as failure:
                report.failed(name, Failure(failure))


def ticks(per_second: int, duration: float) -> Iterator[None]:
    """Yields at a steady pace. After a delay it catches up, until the time is over."""
    due = time.monotonic()
    end = due + duration
    while time.monotonic() < end:
        yield
        due += 1 / per_second
        time.sleep(max(0, due - time.monotonic()))


def small_commits(options: Options, settings: Settings) -> list[str]:
    with capped(options, settings, volume_mb=VOLUME_MB) as cluster:
        with connect(cluster.primary.mount / DB) as db:
            db.execute("create table t(v)")
        tally = Tally()
        tally.write(cluster, ticks(50, 3600), "insert into t values(randomblob(100) || ?)")
        cells = by_role(cluster, anonymous_mb), by_role(cluster, peak_mb)
        return [number(tally.commit_count), *cells]


def updates(options: Options, settings: Settings) -> list[str]:
    with capped(options, settings, volume_mb=VOLUME_MB) as cluster:
        with connect(cluster.primary.mount / DB) as db:
            db.execute("create table t(v)")
            for _ in range(ROW_COUNT // 10):
                db.execute(ROWS, [10])
        tally = Tally()
        for done in range(FAILOVER_COUNT + 1):
            pace = ticks(20, 1200 / (FAILOVER_COUNT + 1))
            tally.write(cluster, pace, "update t set v = randomblob(100000) where rowid = ?")
            if done < FAILOVER_COUNT:
                fail_over(cluster)
        counts = tally.commit_count, tally.full_count, tally.other_count
        return [*map(number, counts), number(tally.least_free / 1e6)]


def fail_over(cluster: Cluster) -> None:
    """Kills the primary right after a commit, and starts it again once another has the role."""
    old = cluster.primary
    with connect(old.mount / DB) as db:
        db.execute("update t set v = randomblob(100000) where rowid <= 20")
    old.process.child.kill()
    stop([old.process])
    others = [node for node in cluster.nodes if node is not old]
    wait_for("another primary", lambda: any(node.is_primary() for node in others), LONG_PATIENCE)
    old.start()
    wait_for("the former primary", cluster.is_formed, LONG_PATIENCE)


class Tally:
    """Counts commits and their errors, and watches the free space."""

    def __init__(self) -> None:
        self.commit_count = self.full_count = self.other_count = 0
        self.least_free = VOLUME_MB * 10**6

    def write(self, cluster: Cluster, pace: Iterator[None], statement: str) -> None:
        """Runs a statement with a random row at each tick, on whichever node is the primary."""
        while not self.write_until_error(cluster, pace, statement):
            wait_for("a primary", cluster.is_formed, LONG_PATIENCE)

    def write_until_error(self, cluster: Cluster, pace: Iterator[None], statement: str) -> bool:
        """Returns whether the ticks have ended."""
        with ExitStack() as stack:
            try:
                connect_readers(cluster, stack)
                db = stack.enter_context(connect(cluster.primary.mount / DB))
                for _ in pace:
                    db.execute(statement, [random.randint(1, ROW_COUNT)])
                    self.commit_count += 1
                    self.look_at_volumes(cluster)
            except sqlite3.OperationalError as error:
                self.look_at_volumes(cluster)
                is_full = "full" in str(error) or self.least_free == 0
                self.full_count += is_full
                self.other_count += not is_full
                return False
        return True

    def look_at_volumes(self, cluster: Cluster) -> None:
        free = (disk_usage(node.home / "data").free for node in cluster.nodes)
        self.least_free = min(self.least_free, *free)
