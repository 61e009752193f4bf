"""Checks that a worker which claims a job by a commit never sends that job's mail twice.

All workers run on one cluster with the settings of `litefs init`, in iad, fra and sin. The faults
cut off and kill the primary in turn. No fault touches the mail server. Each worker must mail
between any two faults.

It needs root, and the program `wan` beside litefs. It skips a language that it cannot install;
Go needs micromamba. The logs are in target/check-calls.
The last line is "N passed, N failed, N skipped".
"""

import argparse
import os
from pathlib import Path

from litefs_tools.harness.checks import Outcomes, exit_on_sigterm, skip_all, why_no_mount
from litefs_tools.harness.databases import Database
from litefs_tools.harness.errors import Failure, expect
from litefs_tools.harness.paths import TARGET

from .cluster import Site, running
from .faults import run_faults
from .figures import check_figures
from .workers import LANGUAGES, Worker

FAULT_COUNT, CONTROL_FAULT_COUNT = 40, 4


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("litefs", type=Path)
    add("languages", nargs="*", metavar="LANGUAGE", help=f"of {', '.join(LANGUAGES)}; default: all")
    defaults = f"default: {FAULT_COUNT}, or {CONTROL_FAULT_COUNT} with --control"
    add("--faults", type=int, metavar="N", help=f"cuts and kills together; {defaults}")
    add("--control", action="store_true", help="set `calls-wait: false`, and expect duplicates")
    add("--figures", action="store_true", help="first check the times, which need a calm machine")
    args = parser.parse_intermixed_args()
    if unknown := set(args.languages) - LANGUAGES.keys():
        parser.error(f"unknown language: {' '.join(sorted(unknown))}; --help lists the languages")
    if args.faults is None:
        args.faults = CONTROL_FAULT_COUNT if args.control else FAULT_COUNT
    if args.faults < 1:
        parser.error("--faults must be at least 1")
    return args


def install(outcomes: Outcomes, names: list[str]) -> list[Worker]:
    workers = []
    for name, language in LANGUAGES.items():
        try:
            workers += language.workers(name) if name in names or not names else []
        except Failure as reason:
            outcomes.add("skipped", f"{name}: {reason}")
    return workers


def judge(site: Site, worker: Worker, is_control: bool) -> str:
    jobs = site.server.jobs(worker.name)
    duplicate_count = jobs.total() - len(jobs)
    figure = f"{duplicate_count} twice in {jobs.total()} mails"
    expect(bool(duplicate_count) == is_control, figure)
    journal = Database(site.primary, worker.database).query("PRAGMA journal_mode")
    expect(journal == worker.mode.journal, f"the journal mode has become {journal}")
    return figure


def check(outcomes: Outcomes, args: argparse.Namespace, workers: list[Worker]) -> None:
    settings = {"calls-wait": False} if args.control else {}
    logs = TARGET / "check-calls" / ("control" if args.control else "waits")
    promise = "mails twice without the waits" if args.control else "never mails twice"
    with (
        outcomes.check("each worker mails between any two faults") as sums,
        running(args.litefs.absolute(), workers, settings, logs) as site,
    ):
        site.settle()
        if args.figures:
            check_figures(outcomes, site)
            site.settle()
        sums.append(run_faults(site, args.faults))
        for worker in workers:
            with outcomes.check(f"{worker.name} {promise}") as figures:
                figures.append(judge(site, worker, args.control))


def main() -> int:
    args, outcomes = arguments(), Outcomes()
    if reason := why_no_mount():
        expect(not os.environ.get("LITEFS_TEST_MUST_MOUNT"), reason)
        return skip_all(reason)
    exit_on_sigterm()
    if workers := install(outcomes, args.languages):
        check(outcomes, args, workers)
    return outcomes.finish()
