"""Builds and runs the Rust tests.

`make test`, `smoke`, `it` and `check` all select the whole workspace. Cargo then gives each
library the same features, so they share one build.
"""

import os
import re
import time
from collections import defaultdict
from pathlib import Path

from litefs_tools.harness.processes import scratch

from .jobs import foreground
from .results import Results

TARGETS = ("--workspace", "--lib", "--bins", "--tests")
# The programs of the parts `instructions` and `sqlite`.
EXAMPLES = ("--example", "hot_paths", "--example", "rebuild")
# If more tests skip for one reason, the report gives only their number.
MOST_NAMED_SKIPS = 5
NO_TESTS_RUN = 4  # see --no-tests in `cargo nextest run --help`


def build(results: Results, *more_targets: str) -> int | None:
    """Returns the seconds that the build took, or `None` if it has failed."""
    began = time.monotonic()
    if foreground("cargo", "build", *TARGETS, *more_targets).code:
        results.add("failed", "build", "cargo build")
        return None
    return round(time.monotonic() - began)


def read_notes(path: Path) -> list[tuple[str, str]]:
    """Returns each test with its text, as litefs/testing/testkit has written them."""
    return re.findall(r"(?m)^(.*?)\t(.*)", path.read_text()) if path.exists() else []


def note_skips(results: Results, part: str, skips: list[tuple[str, str]]) -> None:
    by_reason: dict[str, set[str]] = defaultdict(set)
    for test, reason in skips:
        by_reason[reason].add(test)
    for reason, tests in sorted(by_reason.items()):
        for name in sorted(tests) if len(tests) <= MOST_NAMED_SKIPS else [f"{len(tests)} tests"]:
            results.note("skipped", part, f"{name}: {reason}")


def nextest(results: Results, part: str, *arguments: str) -> None:
    """Runs `cargo nextest run`, and corrects its counts.

    To nextest, a test that skips itself has passed. The tests that nextest calls skipped were not
    selected, so they do not count.
    """
    with scratch() as top:
        env = {"LITEFS_TEST_SKIPS": f"{top}/skips", "LITEFS_TEST_REPEATS": f"{top}/repeats"}
        # Property tests draw the same cases in each run, and new ones at night.
        seeds = (os.environ.get(name) for name in ("PROPTEST_RNG_SEED", "LITEFS_NIGHTLY"))
        env["PROPTEST_RNG_SEED"] = next(filter(None, seeds), "1")
        flags = ["--no-fail-fast", "--color=never", "--final-status-level=fail"]
        ended = foreground("cargo", "nextest", "run", *flags, *arguments, env=env)
        skips, repeats = read_notes(top / "skips"), read_notes(top / "repeats")
    _, *summaries = re.split(r"(?m)^ *Summary \[", ended.output)
    if not summaries:
        results.add("failed", part, f"nextest ended early, with code {ended.code}")
        return
    summary, _, failures = summaries[-1].partition("\n")

    def count(words: str) -> int:
        return sum(map(int, re.findall(rf"(\d+) (?:{words})", summary)))

    # After its summary nextest repeats the failed tests: STATUS [TIME] (NUMBER) BINARY NAME.
    failed = re.findall(r"(?m)^ *[A-Z][^\[\n]* \[.* (\S+)$", failures)
    skips = [(test, reason) for test, reason in skips if test not in failed]
    skipped_count = len({test for test, _ in skips})
    failed_count = count("failed|exec failed|timed out")
    results.counts.update(
        passed=count("passed") - skipped_count, failed=failed_count, skipped=skipped_count
    )
    note_skips(results, part, skips)
    for test, what in repeats:
        results.note("repeated", part, f"{test}: {what}")
    for test in failed:
        results.note("failed", part, test)
    if ended.code == NO_TESTS_RUN:
        results.add("failed", part, "no test has such a name")
    elif ended.code and not failed_count:
        results.add("failed", part, f"nextest ended with code {ended.code}")
