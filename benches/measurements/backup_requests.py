"""Counts the requests that litefs and Litestream send to S3, and prices them.

All cases run at once, each behind a relay of its own. Counting begins after the first uploads.
The counts are scaled to a day, so work that is rarer than the run is missing or weighs too much:
hourly merges, and daily snapshots and checks. Litestream merges its first uploads again within
five minutes, which adds about one PUT for each database to a run.
"""

import json
import random
import re
import sqlite3
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import NamedTuple

from litefs_tools.harness import report, stores
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.nodes import Cluster
from litefs_tools.harness.paths import LITESTREAM
from litefs_tools.harness.processes import Process, scratch
from litefs_tools.harness.programs import need
from litefs_tools.harness.relay import Relay
from litefs_tools.harness.report import number
from litefs_tools.harness.waiting import LONG_PATIENCE, wait_for

from .backup_nodes import command, metrics
from .options import Options

# Dollars for 1,000 requests to S3 Standard.
PRICES = {"PUT": 0.005, "POST": 0.005, "LIST": 0.005, "GET": 0.0004, "HEAD": 0.0004, "DELETE": 0}
COLUMNS = [["PUT", "POST"], ["LIST"], ["GET", "HEAD"], ["DELETE"]]
DAY_SECONDS = 86400
MONTH_DAYS = 30
# Litestream merges its first uploads within 30 s. That work must not count as that of each day.
SETTLING_SECONDS = 30
# `backup.interval`: what `litefs init` writes for one database on three machines, and the default.
INTERVALS = ["20s", "1s"]


class Case(NamedTuple):
    title: str
    database_count: int
    rate: int  # commits a second, to all databases together

    def names(self) -> list[str]:
        return [f"{index}.db" for index in range(self.database_count)]


class Contender(NamedTuple):
    system: str
    case: Case
    directory: Path
    relay: Relay


def run(options: Options, s3: stores.S3) -> None:
    many = max(options.database_counts, default=1)
    cases = [
        Case("one idle database", 1, 0),
        Case("one commit a second", 1, 1),
        Case("20 commits a second", 1, 20),
        Case(f"one commit a second, spread over {many:,} databases", many, 1),
    ]
    with ExitStack() as stack:
        theirs = [stack.enter_context(litestream(s3, case)) for case in cases]
        settled_at = time.monotonic() + min(SETTLING_SECONDS, options.counted_seconds / 10)
        ours = (
            [stack.enter_context(litefs(options.litefs, s3, case, interval)) for case in cases]
            for interval in INTERVALS
        )
        contenders = [one for row in zip(*ours, theirs, strict=True) for one in row]
        time.sleep(max(settled_at - time.monotonic(), 0))
        results = count_all(contenders, options.counted_seconds)
        print_tables(contenders, results, options.counted_seconds)


def print_tables(
    contenders: list[Contender], results: list[tuple[int, Counter[str]]], seconds: float
) -> None:
    totals: dict[Case, list[str]] = defaultdict(list)
    names = [", ".join(kinds) for kinds in COLUMNS]
    report.table(f"Requests a day, scaled from {seconds:g} s", "", "commits made", *names)
    for (system, case, *_), (commit_count, counts) in zip(contenders, results, strict=True):
        daily = {kind: counts[kind] * DAY_SECONDS / seconds for kind in PRICES}
        cells = (number(sum(daily[kind] for kind in kinds)) for kinds in COLUMNS)
        report.row(f"{case.title}: {system}", f"{commit_count:,}", *cells)
        dollars = sum(daily[kind] * PRICES[kind] / 1000 for kind in PRICES) * MONTH_DAYS
        totals[case].append(f"{number(sum(daily.values()))} ({dollars:,.2f})")
    systems = dict.fromkeys(contender.system for contender in contenders)
    report.table("All requests a day (dollars a month)", "", *systems)
    for case, row in totals.items():
        report.row(case.title, *row)


@contextmanager
def litefs(program: Path, s3: stores.S3, case: Case, interval: str) -> Iterator[Contender]:
    with scratch() as top, Relay(s3.port) as relay:
        settings = {"backup": {"url": stores.url(relay.port, top.name), "interval": interval}}
        with Cluster(program, top, settings=settings) as cluster:
            node = cluster.primary
            create(node.mount, case)
            command(node, "now")
            yield Contender(f"litefs, `interval: {interval}`", case, node.mount, relay)
            # A backup that has stopped would look cheap.
            if (last := metrics(node))["problem"] or last["lag_seconds"] > SETTLING_SECONDS:
                report.failed(case.title, node.process.failure("has a backup that is behind"))


@contextmanager
def litestream(s3: stores.S3, case: Case) -> Iterator[Contender]:
    with scratch() as top, Relay(s3.port) as relay:
        create(top, case)
        url, config = stores.url(relay.port, top.name), top / "litestream.yml"
        dbs = [
            {"path": str(top / name), "replica": {"url": stores.litestream_url(url, name)}}
            for name in case.names()
        ]
        config.write_text(json.dumps({"dbs": dbs}))
        words = [need(LITESTREAM), "replicate", "-config", config]
        with Process(words, top / "log", daemon_dir=top) as process:

            def has_uploaded_all() -> bool:
                process.check_is_running()
                paths = " ".join(path for kind, path in list(relay.requests) if kind == "PUT")
                return len(set(re.findall(r"/(\d+\.db)/", paths))) == case.database_count

            try:
                wait_for("Litestream's first uploads", has_uploaded_all, LONG_PATIENCE, pause=0.2)
                yield Contender("Litestream", case, top, relay)
                process.check_is_running()
            finally:
                process.child.kill()  # an orderly end would sync each database once more


def create(directory: Path, case: Case) -> None:
    for name in case.names():
        with closing(sqlite3.connect(directory / name)) as db:
            db.executescript(
                "pragma synchronous=off; pragma journal_mode=wal;"
                "create table t(id integer primary key, v blob)"
            )


def count_all(contenders: list[Contender], seconds: float) -> list[tuple[int, Counter[str]]]:
    interrupted = threading.Event()
    with ThreadPoolExecutor(len(contenders)) as pool:
        try:
            return list(pool.map(lambda one: count(one, seconds, interrupted), contenders))
        finally:
            interrupted.set()


def count(
    contender: Contender, seconds: float, interrupted: threading.Event
) -> tuple[int, Counter[str]]:
    """Writes at the case's rate. Returns the number of commits, and the requests by kind."""
    case, relay = contender.case, contender.relay
    # The seed is fixed, so that both systems get the same commits.
    names, chance = case.names(), random.Random(0)
    with relay.lock:
        before = relay.counts.copy()
    start, commit_count = time.monotonic(), 0

    def sleep_until(moment: float) -> None:
        if interrupted.wait(max(start + moment - time.monotonic(), 0)):
            raise Failure("interrupted")

    while commit_count < seconds * case.rate and time.monotonic() < start + seconds:
        sleep_until(commit_count / case.rate)
        with closing(sqlite3.connect(contender.directory / chance.choice(names), 60)) as db:
            db.executescript("pragma synchronous=normal; insert into t(v) values(randomblob(100))")
        commit_count += 1
    sleep_until(seconds)
    with relay.lock:
        return commit_count, relay.counts - before
