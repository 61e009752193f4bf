"""Prints Markdown to the standard output, and failures to the standard error."""

import datetime
import os
import platform
import re
import shlex
import sqlite3
import sys
from pathlib import Path

from .errors import Failure
from .processes import disk
from .programs import need, output

failures: list[Failure] = []


def failed(name: str, failure: Failure) -> None:
    """Notes that one contender failed. The others go on, and the exit code is 1."""
    failures.append(failure)
    print(f"bench: {name}: {failure}", file=sys.stderr)


def processor() -> str:
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    return re.sub(r"\(\w+\)| Processor", "", model[1]) if model else platform.machine()


def surroundings(litefs: Path) -> None:
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    file_system = output("df", "--output=fstype", disk()).split()[-1]
    print(
        f"`{shlex.join(['scripts/bench', *sys.argv[1:]])}`, {datetime.date.today()}:"
        f" {output(need(litefs), 'version').splitlines()[0]}, SQLite {sqlite3.sqlite_version}.\n"
        f"Linux {platform.release()}, {file_system}, {memory:.0f} GiB,"
        f" cores: {os.cpu_count()} ({processor()}),"
        f" load at the start: {os.getloadavg()[0]:.1f}."
    )


def table(title: str, *columns: str) -> None:
    """Begins a table. Rows follow as they are measured."""
    print(f"\n### {title}\n")
    row(*columns)
    print("|---" * len(columns) + "|")


def row(*cells: str) -> None:
    print(f"| {' | '.join(cells)} |", flush=True)


def number(value: float) -> str:
    """Rounds to two or three digits, or to a whole number."""
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}" if value >= 1 else f"{value:.2g}"
