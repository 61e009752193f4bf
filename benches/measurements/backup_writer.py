"""Compares a writer's rate with the backup on and off.

The contenders take turns. Each run has new nodes, so no work of one backup falls into another run.
The S3 server shares the machine, and its work counts against the writer.
"""

import os
from collections import defaultdict
from statistics import median
from typing import NamedTuple

from litefs_tools.harness import report, stores
from litefs_tools.harness.nodes import Cluster
from litefs_tools.harness.processes import scratch, seconds
from litefs_tools.harness.report import number

from . import sqlbench
from .backup_nodes import command, metrics, sampled, urls
from .options import Options
from .speed import ratio

DB = "app.db"
OFF = "off"
CONTENDERS = [OFF, "directory", "S3"]


class Case(NamedTuple):
    title: str
    workload: str
    has_replica: bool


CASES = [
    Case("WAL, one node", "ins1-wal-normal", False),
    Case("WAL, with a replica", "ins1-wal-normal", True),
    Case("DELETE journal, one node", "ins1-delete", False),
]


class Run(NamedTuple):
    rate: float
    # The greatest lag during the run, and how long `litefs backup now` took after it.
    lag_seconds: float = 0
    rest_seconds: float = 0
    restart_count: float = 0


def run(options: Options, s3: stores.S3) -> None:
    report.table(
        "Commits of one row with the backup on, as a ratio to those without",
        *("", "without, a second", "ratio", "greatest lag, s"),
        *("longest upload of the rest, s", "restarts in all runs"),
    )
    for case in CASES:
        runs: dict[str, list[Run]] = defaultdict(list)
        for round_index in range(options.rounds):
            first = round_index % len(CONTENDERS)
            for name in CONTENDERS[first:] + CONTENDERS[:first]:
                runs[name].append(measure(options, s3, case, name))
        rates = {name: dict(enumerate(one.rate for one in runs[name])) for name in runs}
        for name in CONTENDERS[1:]:
            report.row(
                *(f"{case.title}: {name}", number(median(rates[OFF].values()))),
                ratio(rates[name], rates[OFF]),
                number(max(one.lag_seconds for one in runs[name])),
                number(max(one.rest_seconds for one in runs[name])),
                number(sum(one.restart_count for one in runs[name])),
            )


def measure(options: Options, s3: stores.S3, case: Case, store: str) -> Run:
    with scratch() as top:
        settings = {} if store == OFF else {"backup": {"url": urls(top, s3)[store]}}
        with Cluster(options.litefs, top, settings=settings) as cluster:
            node = cluster.primary
            sqlbench.run(node.mount, case.workload, 0.001, DB)
            if case.has_replica:
                cluster.add_replica().catch_up(node, DB)
            if settings:
                command(node, "now")
            os.sync()
            # A node without a backup is asked too, so that both pay for the responses.
            with sampled(lambda: metrics(node).get("lag_seconds", 0), 0.25) as lags:
                rate = sqlbench.run(node.mount, case.workload, options.seconds, DB)[
                    case.workload
                ].rate
            if not settings:
                return Run(rate)
            lags.append(metrics(node)["lag_seconds"])
            rest_seconds = seconds(lambda: command(node, "now"))
            return Run(rate, max(lags), rest_seconds, metrics(node)["restarts_total"])
