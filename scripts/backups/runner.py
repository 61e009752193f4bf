"""Runs each check in a process of its own, and counts the outcomes.

A process that has a file open in the mount of a paused node cannot start a program. So checks
cannot share a process.
"""

import itertools
import multiprocessing
import multiprocessing.connection
import os
import shutil
import signal
import sys
import time
import traceback
from collections import Counter
from pathlib import Path
from typing import Any

from harness.install import TOP
from harness.processes import Failure, scratch
from replicas.cluster import PORTS

from . import stores
from .nodes import attempt, run
from .scene import Check, Options, Scene, Skip

OUTCOMES = {0: "passed", 77: "skipped"}
LOGS = TOP / "target/check-backup"
PORTS_PER_CHECK = 100
LONGEST_SECONDS = 900  # beyond the time of a soak


def is_confined() -> bool:
    return os.environ.get("CHECK_BACKUP_PID") == str(os.getpid())


def confine() -> None:
    """Starts the script again with its own mounts and network, where the machine allows that."""
    unshare = ["unshare", "--mount", "--net"]
    if is_confined():
        run("ip", "link", "set", "lo", "up")
    elif attempt(*unshare, "ip", "link", "set", "lo", "up").returncode == 0:
        os.environ["CHECK_BACKUP_PID"] = str(os.getpid())
        os.execvp("unshare", [*unshare, sys.executable, *sys.argv])


def run_all(checks: list[Check], options: Options, job_count: int) -> int:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    print(f"check-backup: --seed {options.seed} --seconds {options.seconds}", flush=True)
    outcomes: Counter[str] = Counter()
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
    print(", ".join(f"{outcomes[name]} {name}" for name in ["passed", "failed", "skipped"]))
    return int(outcomes["failed"] > 0)


def run_one(check: Check, options: Options, store: stores.S3, top: Path) -> None:
    def give_up(*_: object) -> None:
        raise Failure("the check takes too long")

    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent ends its jobs
    signal.signal(signal.SIGALRM, give_up)
    signal.alarm(LONGEST_SECONDS + 3 * options.seconds)
    name, start = check.body.__name__, time.monotonic()
    top.mkdir()
    try:
        with Scene(options, store, top) as scene:
            code, detail = 0, check.body(scene)
    except Skip as reason:
        code, detail = 77, str(reason)
    except Exception as error:
        frames = traceback.extract_tb(error.__traceback__)
        places = [f"{Path(f.filename).name}:{f.lineno}" for f in frames[1:5]]
        lines = [f"{type(error).__name__}: {error}", f"at {' '.join(places)}", keep_logs(top, name)]
        code, detail = 1, "\n".join(["", *lines]).replace("\n", "\n    ")
    run("rm", "-rf", "--one-file-system", top)
    words = f"{OUTCOMES.get(code, 'failed')}: {name.replace('_', ' ')}"
    print(f"{words} ({time.monotonic() - start:.0f} s) {detail or ''}".rstrip(), flush=True)
    sys.exit(code)


def keep_logs(top: Path, name: str) -> str:
    shutil.rmtree(LOGS / name, ignore_errors=True)
    (LOGS / name).mkdir(parents=True)
    for log in [*top.glob("*/*/log"), *top.glob("*.log")]:
        shutil.copy(log, LOGS / name / "-".join(log.relative_to(top).parts))
    return f"logs: {LOGS / name}"
