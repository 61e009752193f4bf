"""Runs the benchmarks that `litefs-bench` and the checks have, and prints them as tables."""

import re
import subprocess

from litefs_tools.harness import report
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.paths import TOP
from litefs_tools.harness.processes import disk
from litefs_tools.harness.report import number

from .options import Options

TIMES = re.compile(r"ms: min (\S+), median (\S+), .* max (\S+)")
COLUMNS = ["median, ms", "shortest", "longest"]


def bench(options: Options, *words: object) -> str:
    program = options.test_tool("litefs-bench", "litefs-bench")
    paths = ("--litefs", options.litefs, "--dir", disk())
    command = [str(word) for word in (program, *words, *paths)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise Failure(f"litefs-bench {words[0]}: {done.stderr[-2000:]}")
    return done.stdout


def print_times(title: str, labels: list[str], printed: str) -> None:
    report.table(title, "", *COLUMNS)
    for label, (least, middle, most) in zip(labels, TIMES.findall(printed), strict=True):
        report.row(label, *(number(float(ms)) for ms in (middle, least, most)))


def failover(options: Options) -> None:
    count = 10 * options.rounds
    printed = bench(options, "failover", "--kills", count, "--handoffs", count)
    labels = [f"after `kill -9` of the primary, {count} times", f"in a handoff, {count} times"]
    print_times("Writes pause", labels, printed)
    report.table("With `async`", "", "how many", "of")
    for label, pattern in [
        ("acknowledged rows that diverged", r"rows: (\d+), missing at the end: (\d+)"),
        ("transactions that failed in a handoff", r"handoffs: (\d+), failed: (\d+)"),
    ]:
        [(whole, part)] = re.findall(pattern, printed)
        report.row(label, f"{int(part):,}", f"{int(whole):,}")


def start(options: Options) -> None:
    labels = ["the first response, from the primary's program", "the first from its own program"]
    printed = bench(options, "start", "--starts", options.rounds)
    print_times("From the start of an empty node until", labels, printed)


def site(options: Options) -> None:
    """That check has a process of its own, because it enters a mount namespace."""
    command = [str(TOP / "scripts/check-deploys"), str(options.litefs), "--figures"]
    subprocess.run(command, check=True)
