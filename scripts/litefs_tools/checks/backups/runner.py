"""Runs each check in a process of its own, and counts the outcomes.

A process that has a file open in the mount of a paused node cannot start a program. So checks
cannot share a process.
"""

import itertools
import multiprocessing
import multiprocessing.connection
import shutil
import signal
import sys
from pathlib import Path
from typing import Any

from litefs_tools.harness import stores
from litefs_tools.harness.checks import Outcomes, exit_on_sigterm
from litefs_tools.harness.commands import run
from litefs_tools.harness.errors import Failure, Skip
from litefs_tools.harness.paths import TOP
from litefs_tools.harness.processes import PORTS, scratch

from .fixture import BackupFixture, Check, Options

OUTCOMES = {0: "passed", 77: "skipped"}
LOGS = TOP / "target/check-backup"
PORTS_PER_CHECK = 100
LONGEST_SECONDS = 900  # beyond the time of a soak


def run_all(checks: list[Check], options: Options, job_count: int) -> int:
    exit_on_sigterm()
    print(f"check-backup: --seed {options.seed} --seconds {options.seconds}", flush=True)
    outcomes = Outcomes()
    waiting, running = list(checks), dict[Any, Any]()
    with scratch() as top, stores.s3(top / "s3") as store:
        try:
            while waiting or running:
                while waiting and len(running) < job_count:
                    arguments = (waiting.pop(0), options, store, top / str(len(waiting)))
                    job = multiprocessing.get_context("fork").Process(
                        None, run_one, None, arguments
                    )
                    job.start()
                    running[job.sentinel] = job
                    list(itertools.islice(PORTS, PORTS_PER_CHECK))  # the job takes these
                for sentinel in multiprocessing.connection.wait(running):
                    (job := running.pop(sentinel)).join()
                    outcomes[OUTCOMES.get(job.exitcode, "failed")] += 1
        finally:
            for job in running.values():
                job.terminate()
            for job in running.values():
                job.join()
    return outcomes.finish()


def run_one(check: Check, options: Options, store: stores.S3, top: Path) -> None:
    def give_up(*_: object) -> None:
        raise Failure("the check takes too long")

    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent ends its jobs
    signal.signal(signal.SIGALRM, give_up)
    signal.alarm(LONGEST_SECONDS + 3 * options.seconds)
    name, outcomes = check.body.__name__, Outcomes()
    top.mkdir()
    with outcomes.check(name) as figures:
        try:
            with BackupFixture(options, store, top) as fixture:
                figures.append(check.body(fixture) or "")
        except Exception as error:
            if not isinstance(error, Skip):
                error.add_note(keep_logs(top, name))
            raise
    run("rm", "-rf", "--one-file-system", top)
    sys.exit(next((code for code, outcome in OUTCOMES.items() if outcomes[outcome]), 1))


def keep_logs(top: Path, name: str) -> str:
    shutil.rmtree(LOGS / name, ignore_errors=True)
    (LOGS / name).mkdir(parents=True)
    for log in [*top.glob("*/*/log"), *top.glob("*.log")]:
        shutil.copy(log, LOGS / name / "-".join(log.relative_to(top).parts))
    return f"logs: {LOGS / name}"
