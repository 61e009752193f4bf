"""Compares the instruction counts of the hot paths with benches/instructions.json.

Callgrind counts them in the debug build of benches/rust/hot_paths.rs. The counts do not depend
on the machine's speed or load. They do depend on the compiler and its flags, the C library, and the
code that the library and the checksum crates choose for a processor. So they are compared only if
those are the baseline's, and the check is skipped otherwise. A baseline of another compiler than
the pinned one would be skipped on each machine, so it fails.
"""

import json
import os
import platform
import re
import shutil
import subprocess
import tomllib
from pathlib import Path

from litefs_tools.harness import report
from litefs_tools.harness.checks import Outcomes
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.paths import BENCHES, TARGET, TOP
from litefs_tools.harness.processes import scratch
from litefs_tools.harness.programs import output

PROGRAM = TARGET / "debug/examples/hot_paths"
BASELINE = BENCHES / "instructions.json"
# The length of a path's name moves a count by 0.1 %. A second checksum of each page adds 1.6 %.
TOLERANCE = 0.01
# Other inlining of unchanged code may add this many, which matters only to a short path.
SLACK = 200
BUILD_VARIABLES = ("RUSTFLAGS", "CARGO_INCREMENTAL", "CARGO_PROFILE_DEV_")

# For each path, the instructions of one operation.
Counts = dict[str, int]


def run(update: bool) -> int:
    """Ends with the line that `scripts/test` reads, and returns the exit code."""
    if not shutil.which("valgrind"):
        raise Failure("valgrind is missing; run: apt-get install valgrind")
    if not PROGRAM.exists():
        raise Failure(f"{PROGRAM} is missing; run: cargo build --workspace --all-targets")
    fingerprint, counts = measure()
    if update:
        text = json.dumps({"fingerprint": fingerprint, "counts": counts}, indent=2)
        BASELINE.write_text(text + "\n")
    baseline = json.loads(BASELINE.read_text())
    if counts.keys() != baseline["counts"].keys():
        raise Failure("the baseline has other paths; run: scripts/bench instructions --update")
    pinned = tomllib.loads((TOP / "rust-toolchain.toml").read_text())["toolchain"]
    if baseline["fingerprint"]["rustc"] != pinned["channel"]:
        raise Failure("the baseline is of another Rust; run: scripts/bench instructions --update")
    slower = compare(counts, baseline["counts"])
    print()
    if fingerprint != baseline["fingerprint"]:
        for key, value in fingerprint.items():
            if value != (known := baseline["fingerprint"].get(key)):
                print(f"skipped: no count was checked: {key} is {value}, the baseline has {known}")
        return Outcomes(skipped=len(counts)).finish()
    outcomes = Outcomes()
    for path in counts:
        outcomes.add("failed" if path in slower else "passed", path)
    if slower:
        print("If the higher count is meant, write a new baseline: docs/internals/performance.md")
    return outcomes.finish()


def measure() -> tuple[dict[str, str], Counts]:
    with scratch() as top:
        done = subprocess.run(
            [
                *("valgrind", "--quiet", "--tool=callgrind", f"--callgrind-out-file={top}/out"),
                *("--toggle-collect=hot_paths::counted", "--dump-before=hot_paths::end_path"),
                *(PROGRAM, top),
            ],
            stdout=subprocess.PIPE,
            text=True,
            check=True,
        )
        processor, *lines = done.stdout.splitlines()
        counts = {}
        for dump_no, line in enumerate(lines, 1):
            operation_count, path = line.split(" ", 1)
            counts[path] = total_of(top / f"out.{dump_no}") // int(operation_count)
    flags = (f"{k}={v}" for k, v in sorted(os.environ.items()) if k.startswith(BUILD_VARIABLES))
    compiler = re.search(rb"rustc version (\S+)", PROGRAM.read_bytes())
    fingerprint = {
        "rustc": compiler[1].decode() if compiler else "unknown",
        "flags": " ".join(flags) or "none",
        "libc": " ".join(platform.libc_ver()),
        "valgrind": output("valgrind", "--version").removeprefix("valgrind-"),
        "processor": processor,
    }
    return fingerprint, counts


def total_of(dump: Path) -> int:
    """Reads a file of callgrind: https://valgrind.org/docs/manual/cl-format.html."""
    total = re.search(r"^totals: ([1-9]\d*)", dump.read_text(), re.MULTILINE)
    if not total:
        raise Failure("callgrind counted nothing: it did not find hot_paths::counted")
    return int(total[1])


def compare(counts: Counts, baseline: Counts) -> list[str]:
    """Prints the counts, and returns the paths that are above the tolerance."""
    report.table("Instructions for each operation", "path", "now", "baseline", "change")
    for path, count in counts.items():
        change = (count / baseline[path] - 1) * 100
        report.row(path, f"{count:,}", f"{baseline[path]:,}", f"{change:+.1f} %")
    return [path for path in counts if counts[path] > baseline[path] * (1 + TOLERANCE) + SLACK]
