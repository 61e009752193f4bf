"""Compares the commits of litefs with those of other systems.

The systems take turns. Each starts empty in each round, and is alone on the machine. A cell has the
medians of all rounds.
"""

import os
from collections import defaultdict

from litefs_tools.harness import report
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.processes import scratch
from litefs_tools.harness.report import number

from . import sqlbench
from .options import Options
from .sqlbench import Result
from .systems import SYSTEMS, Load, version


def run(options: Options) -> None:
    results: dict[str, dict[Load, list[Result]]] = defaultdict(lambda: defaultdict(list))
    for round_index in range(options.rounds):
        for name in options.systems[:: -1 if round_index % 2 else 1]:
            try:
                with scratch() as top, SYSTEMS[name].start(options.litefs, top) as commit:
                    for load in options.loads:
                        os.sync()
                        results[name][load].append(commit(load, options.seconds))
            except Failure as failure:
                report.failed(name, failure)
    versions = sorted({version(name) for name in results} - {""})
    headings = [heading(load) for load in options.loads]
    report.table("Commits a second", "", "when the client hears of it, the data is", *headings)
    for name in options.systems:
        cells = (rate(results[name][load], options.rounds) for load in options.loads)
        report.row(SYSTEMS[name].title, SYSTEMS[name].promise, *cells)
    report.table("Time of a commit in ms: median; 99 %", "", *headings)
    for name in options.systems:
        report.row(SYSTEMS[name].title, *(times(results[name][load]) for load in options.loads))
    if versions:
        print(f"\nVersions: {', '.join(versions)}.")


def heading(load: Load) -> str:
    rows = "1 row" if load.rows == 1 else f"{load.rows} rows"
    return rows if load.connections == 1 else f"{rows}, {load.connections} connections"


def rate(results: list[Result], rounds: int) -> str:
    if not results:
        return "failed"
    note = f", failed {rounds - len(results)} of {rounds} times" if len(results) < rounds else ""
    return number(sqlbench.median_of(results)[0]) + note


def times(results: list[Result]) -> str:
    if not results:
        return "failed"
    return "; ".join(number(us / 1000) for us in sqlbench.median_of(results)[1:])
