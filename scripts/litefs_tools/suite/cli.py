"""Builds once, and runs parts of the tests. Without a part, it runs all that CI runs.

`make test`, `make test-rest` and `make nightly` first install what the parts need.
It ends with the names of all that was skipped, repeated or failed, and then with the line
"N passed, N failed, N skipped". LITEFS_NIGHTLY=n repeats the seeds of an earlier night.
"""

import argparse
import contextlib
import os
import random
import time
from pathlib import Path

from litefs_tools.harness.checks import exit_on_sigterm
from litefs_tools.harness.paths import TARGET, TOP
from litefs_tools.harness.processes import scratch

from . import rust
from .jobs import background
from .parts import PARTS, Run
from .results import Results

# No delay can fail these parts. They run beside others, which mostly wait, at the lowest priority.
BESIDE = ["deploy", "instructions", "lint", "manual"]
IN_TURN = ["packages", "backup", "dashboard", "commits", "sqlite", "chaos"]
NIGHTLY_BESIDE = [*BESIDE, "kernel"]


def arguments() -> argparse.Namespace:
    lines = (f"  {name:14}{str(part.__doc__).splitlines()[0]}" for name, part in PARTS.items())
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog="\n".join(["parts:", *lines]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("parts", nargs="*", metavar="PART")
    add("--nightly", action="store_true", help="the long form of each part, with new seeds")
    add("--no-build", action="store_true", help="use the programs in target/debug as they are")
    add("--save", type=Path, metavar="FILE", help="also write the results there, for --total")
    instead = parser.add_mutually_exclusive_group().add_argument
    instead("--rest", action="store_true", help="all parts but `rust`")
    instead("--build", action="store_true", help="only compile")
    instead("--total", type=Path, nargs="+", metavar="FILE", help="only add up saved results")
    instead("--nextest", nargs=argparse.REMAINDER, help="only run nextest with these arguments")
    args = parser.parse_args()
    if unknown := set(args.parts) - PARTS.keys():
        parser.error(f"unknown part: {' '.join(unknown)}; --help lists the parts")
    if args.parts and (args.rest or args.total or args.nextest is not None):
        parser.error("--rest, --total and --nextest take no parts")
    return args


def run_parts(results: Results, names: list[str], is_nightly: bool) -> None:
    for name in names:
        began = time.monotonic()
        PARTS[name](Run(results, name, is_nightly))
        print(f"test: {name} took {time.monotonic() - began:.0f} s", flush=True)


def run_all(results: Results, has_rust: bool, is_nightly: bool) -> None:
    first = ["rust"] if has_rust else []
    if is_nightly:
        beside = NIGHTLY_BESIDE
        last = [name for name in PARTS if name not in ["rust", *beside]]
    else:
        beside, first, last = BESIDE, first + IN_TURN, []
    with scratch() as top:
        saved = top / ", ".join(beside)
        flags = ["--no-build", "--save", str(saved), *(["--nightly"] if is_nightly else [])]
        with background("nice", "-n", 19, "scripts/test", *flags, *beside) as finish:
            run_parts(results, first, is_nightly)
            finish()
        results.add_saved(saved)
    run_parts(results, last, is_nightly)


def build_and_run(results: Results, args: argparse.Namespace) -> None:
    if args.nightly:
        # Each kind of seeds in the cluster's simulation has a range of 250,000,000.
        seed = os.environ.get("LITEFS_NIGHTLY") or str(random.randrange(200_000_000))
        os.environ["LITEFS_NIGHTLY"] = seed
        print(f"test: LITEFS_NIGHTLY={seed}", flush=True)
    seconds = None
    if not args.no_build:
        if args.nightly or "instructions" in args.parts:
            os.environ["CARGO_INCREMENTAL"] = "0"  # as the baseline of instructions was built
        seconds = rust.build(results, *(() if args.parts == ["rust"] else rust.EXAMPLES))
        if seconds is None:
            return
    if args.parts and not args.build:
        run_parts(results, args.parts, args.nightly)
    elif not args.build:
        run_all(results, not args.rest, args.nightly)
    if seconds is not None:
        print(f"test: the build alone took {seconds} s")


def main() -> int:
    args, results = arguments(), Results()
    os.environ["PATH"] += f":{TARGET}/tools/nextest/bin"
    exit_on_sigterm()
    if args.total:
        for path in args.total:
            results.add_saved(path)
        return results.finish()
    try:
        with contextlib.chdir(TOP):
            if args.nextest is None:
                build_and_run(results, args)
            else:
                rust.nextest(results, "rust", *args.nextest)
    except KeyboardInterrupt:
        return 130
    if args.save:
        results.save(args.save)
    return results.finish()
