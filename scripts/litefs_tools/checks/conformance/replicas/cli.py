"""Shows on three nodes that a replica is a directory like any other.
It ends with "N cases, N equal, N different", and then with "N passed, N failed, N skipped".
"""

import argparse
import os
import tempfile
from pathlib import Path

from litefs_tools.harness.checks import exit_on_sigterm, skip_all, why_no_mount
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.paths import TOP

from . import drivers, sqlite_tests
from .cluster import Setup
from .tally import Tally

GROUPS = {
    "sqlite": (sqlite_tests.check, sqlite_tests.FILES),
    "drivers": (drivers.check, list(drivers.DRIVERS)),
}


def arguments() -> argparse.Namespace:
    known = [*GROUPS, *(name for _, names in GROUPS.values() for name in names)]
    members = "; ".join(f"{group}: {' '.join(names)}" for group, (_, names) in GROUPS.items())
    parser = argparse.ArgumentParser(description=__doc__, epilog=members)
    parser.add_argument("--user-space", action="store_true", help="without passthrough")
    parser.add_argument("--litefs", type=Path, default=TOP / "target/measure/litefs")
    parser.add_argument("--logs", type=Path, default=TOP / "target/conformance-replicas")
    parser.add_argument(
        "names", nargs="*", default=list(GROUPS), metavar="NAME", help="a group, or one member"
    )
    args = parser.parse_args()
    if unknown := set(args.names) - set(known):
        parser.error(f"unknown name: {' '.join(unknown)}; --help lists the names")
    if not args.litefs.exists():
        parser.error(f"{args.litefs} is missing; build it, or name another with --litefs")
    return args


def main() -> int:
    args = arguments()
    if reason := why_no_mount():
        return skip_all(reason)
    exit_on_sigterm()
    logs = args.logs.resolve() / ("user-space" if args.user_space else "passthrough")
    logs.mkdir(parents=True, exist_ok=True)
    setup = Setup(args.litefs.resolve(), not args.user_space, logs)
    with (
        (logs / "cases.log").open("w") as log,
        tempfile.TemporaryDirectory(prefix="litefs-conformance.") as top,
    ):
        os.chmod(top, 0o755)
        tally = Tally(log)
        for group, (check, names) in GROUPS.items():
            if chosen := [name for name in names if {group, name} & set(args.names)]:
                try:
                    check(setup, Path(top) / group, chosen, tally)
                except Failure as error:
                    tally.add(group, 1, [str(error)])
    print(f"logs: {logs}\n{tally.summary()}")
    return tally.outcomes.finish()
