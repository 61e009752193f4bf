"""Accounts for each microsecond of a commit with `synchronous=FULL`.

perf records when the program and the daemon enter and leave a few system calls. Those moments cut
a commit into parts. A cell is the mean of the middle half of all commits, so the parts add up.
"""

import shutil
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from litefs_tools.harness import report
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.processes import scratch

from . import sqlbench
from .directories import opened
from .options import Options

SYNC_BEGINS, SYNC_ENDS = "sys_enter_fdatasync", "sys_exit_fdatasync"
REQUEST_READ, ANSWER_BEGINS = "sys_exit_read", "sys_enter_writev"
PARTS = [
    "SQLite, and its writes",
    "until the daemon has the request for the sync",
    "the daemon, before the sync",
    "the disk",
    "the daemon, after the sync",
    "until the program runs again",
]


class Event(NamedTuple):
    is_program: bool
    thread: int
    time_us: float
    name: str


def run(options: Options) -> None:
    if not shutil.which("perf"):
        raise Failure("perf is missing; run: make bench")
    with ExitStack() as stack:
        top = stack.enter_context(scratch())
        names = options.directories
        dirs = [stack.enter_context(opened(name, options.litefs, options.other)) for name in names]
        commits: list[list[list[float]]] = [[] for _ in dirs]
        for _ in range(options.rounds):
            for directory, found in zip(dirs, commits, strict=True):
                found.extend(split(record(directory.path, top / "perf.data", options.seconds)))
        if not all(commits):
            raise Failure("perf has seen no commit; this SQLite may sync by another call")
        columns = [middle_means(found) for found in commits]
        title = "Microseconds of one commit with `synchronous=FULL`"
        report.table(title, "", *(directory.title for directory in dirs))
        for part, *cells in zip(PARTS, *columns, strict=True):
            report.row(part, *(f"{cell:.0f}" for cell in cells))
        report.row("all", *(f"**{sum(column):.0f}**" for column in columns))


def record(directory: Path, data: Path, seconds: float) -> Iterator[Event]:
    """Yields the events of sqlbench and of the daemons' session threads."""
    events = ",".join(
        f"syscalls:{n}" for n in (SYNC_BEGINS, SYNC_ENDS, REQUEST_READ, ANSWER_BEGINS)
    )
    command = sqlbench.command(directory, "ins1-wal-full", seconds)
    perf = ["perf", "record", "-q", "-a", "-o", str(data), "-e", events, "--", *command]
    subprocess.run(perf, check=True, stdout=subprocess.DEVNULL)
    sqlbench.clean_up(directory)
    script = ["perf", "script", "--ns", "-i", str(data), "-F", "comm,tid,time,event"]
    for line in subprocess.check_output(script, text=True).splitlines():
        program, thread, time, name = line.rsplit(maxsplit=3)
        if program.strip().startswith(("sqlbench", "fuser-", "fuse_floor")):
            time_us = float(time.rstrip(":")) * 1e6
            yield Event("sqlbench" in program, int(thread), time_us, name.split(":")[1])


def split(events: Iterable[Event]) -> Iterator[list[float]]:
    """Yields the parts of each commit, from the end of one sync to the end of the next."""
    commit: list[Event] = []
    for event in events:
        commit.append(event)
        if event.is_program and event.name == SYNC_ENDS:
            if commit[0].is_program and commit[0].name == SYNC_ENDS and (found := moments(commit)):
                yield [end - begin for begin, end in pairwise(found)]
            commit = [event]


def moments(commit: list[Event]) -> list[float] | None:
    """Returns the moments between which the parts lie."""
    begin, end = commit[0].time_us, commit[-1].time_us
    syncs = [event for event in commit if event.name == SYNC_BEGINS]
    if len(syncs) == 1:  # a plain directory
        return [begin, *[syncs[0].time_us] * 3, *[end] * 3]
    if len(syncs) != 2:
        return None
    own = [event for event in commit if event.thread == syncs[1].thread]
    at = own.index(syncs[1])
    served = own[max(at - 1, 0) : at + 3]
    if [event.name for event in served] != [REQUEST_READ, SYNC_BEGINS, SYNC_ENDS, ANSWER_BEGINS]:
        return None
    return [begin, syncs[0].time_us, *(event.time_us for event in served), end]


def middle_means(commits: list[list[float]]) -> list[float]:
    ordered = sorted(commits, key=sum)
    quarter = len(ordered) // 4
    return [fmean(part) for part in zip(*ordered[quarter : len(ordered) - quarter], strict=True)]
