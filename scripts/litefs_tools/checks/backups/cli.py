"""Checks backups, restores and branches with real nodes, real stores and Litestream.

`quick` is a part of `make test-rest`. `all` adds the slow checks, and makes the soaks longer.
The checks have a network of their own, which reaches no other host. They need root.
The last line is "N passed, N failed, N skipped".
"""

import argparse
import random
from pathlib import Path

from litefs_tools.harness import stores
from litefs_tools.harness.checks import skip_all, why_no_mount
from litefs_tools.harness.namespaces import confine_if_allowed, is_confined

from . import azure, copies, disasters, restores, rivals, runner, soak, uploads
from .fixture import CHECKS, Options

# The slowest come first, so that all jobs end at about the same time.
MODULES = [soak, restores, uploads, rivals, disasters, copies, azure]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("litefs", type=Path, metavar="LITEFS_BINARY")
    parser.add_argument("set", choices=["quick", "all"])
    parser.add_argument("names", nargs="*", metavar="NAME", help="a part of a name, or a module")
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000))
    parser.add_argument("--seconds", type=int, help="of each soak; 15 in quick, and 120 in all")
    parser.add_argument("--jobs", type=int, default=4, help="so many checks run at a time")
    args = parser.parse_intermixed_args()
    is_all, parts = args.set == "all", [name.replace(" ", "_") for name in args.names] or [""]
    chosen = [
        check
        for module in MODULES
        for check in CHECKS[module.__name__]
        if (is_all or check.is_quick) and any(part in check.full_name() for part in parts)
    ]
    if not chosen or not args.litefs.is_file():
        parser.error(f"{args.litefs} is missing" if chosen else "no check has such a name")
    if reason := why_no_mount():
        return skip_all(reason)
    if not is_confined():
        stores.install()
        if any(check in CHECKS[azure.__name__] for check in chosen):
            azure.install()
    confine_if_allowed()
    seconds = args.seconds or (120 if is_all else 15)
    return runner.run_all(chosen, Options(args.litefs.resolve(), args.seed, seconds), args.jobs)
