"""Runs applications of others under `litefs dev`, with a visitor in the farthest of three regions.

The visitor signs up, logs in, writes, uploads and reads, through a kill of the primary. No request
may fail outside the failover, or, uploads aside, take two round trips longer than at the primary.
If an application needs a line, `litefs dev` must tell it.
It prints the table of docs/develop/applications.md, and then "N passed, N failed, N skipped".
"""

import argparse
import contextlib
import os
import re
import sys
from pathlib import Path

from litefs_tools.harness.checks import Outcomes, exit_on_sigterm, skip_all, why_no_mount
from litefs_tools.harness.errors import Failure, Skip
from litefs_tools.harness.paths import TOP
from litefs_tools.harness.waiting import wait_for

from . import locality, rate
from .application import Application
from .catalog import APPLICATIONS
from .cluster import Setup, allow_user_mounts, only_loopback, running
from .visit import Twins, Visit

HEAD = ["application", "language", "flags", "uploads"]
# The manual leaves these out: only its page of benchmarks has times.
TIMES = ["most extra round trips", "pause at the kill", "all requests at the primary"]
MOST_ROUND_TRIPS = 2
MANUAL = TOP / "docs/develop/applications.md"


def told_lines(setup: Setup, name: str, application: Application, missing: list[str]) -> list[str]:
    """Visits a cluster that lacks some lines. `litefs dev` must tell at least one of them."""
    without = setup._replace(left_out=tuple(missing))
    with only_loopback(), running(without, name, application, f"without-{len(missing)}") as cluster:

        def told() -> list[str]:
            return [it for it in missing if f"`{it}`" in " ".join(cluster.said().split())]

        # Without its line, a program may write on a replica while it starts.
        with contextlib.suppress(Failure):
            visit = Visit(application, cluster, lambda: bool(told()))
            application.show_trap(*visit.begin(has_proxy=True))
        return wait_for(f"litefs dev to tell one of {missing}", told, 15, pause=0.2)


def check_lines(setup: Setup, name: str, application: Application) -> None:
    """Follows the advice of `litefs dev` until it has told all of the application's lines.

    One run may not show all. Copies that create their tables at once can keep each other from
    starting, and then none writes an upload.
    """
    missing = list(application.lines)
    while missing:
        told = told_lines(setup, name, application, missing)
        missing = [it for it in missing if it not in told]


def check(
    setup: Setup, name: str, application: Application, tries: int, rows: list[list[str]]
) -> None:
    """Visits a new cluster again while a request is too slow, and keeps its shortest times.

    A busy machine delays other requests each time. A delay that litefs causes returns each time.
    """
    best: dict[tuple[str, int], Twins] = {}
    for try_no in range(1, tries + 1):
        with only_loopback(), running(setup, name, application, str(try_no)) as cluster:
            result = Visit(application, cluster).run()
        for key, new in result.twins.items():
            if key[0] == "upload":
                continue  # a large body waits for TCP's slow start
            old = best.get(key, new)
            best[key] = new._replace(far=min(old.far, new.far), near=min(old.near, new.near))
        slow = [
            f"{it.name} took {it.far:.2f} s, and {it.near:.2f} s at the primary"
            for it in best.values()
            if it.extra() > MOST_ROUND_TRIPS
        ]
        if not slow:
            break
        if try_no < tries:
            print(f"repeated: {name}: {slow[0]}")
    line = ", ".join(f"`{it}`" for it in application.lines if setup.has_line) or "none"
    uploads = "kept" if result.upload_count else "none"
    extra = max(it.extra() for it in best.values())
    title = f"{type(application).__name__} {application.version}"
    at_home = f"{len(best)} in {sum(it.near for it in best.values()):.2f} s"
    times = [f"{extra:.1f}", f"{result.pause:.1f} s", at_home]
    rows.append([title, application.language, line, uploads, *times])
    if slow:
        head = f"over {MOST_ROUND_TRIPS} extra round trips"
        raise Failure("\n  ".join([head, *slow]))


def table(head: list[str], rows: list[list[str]]) -> str:
    first, *others = (f"| {' | '.join(row[: len(head)])} |\n" for row in [head, *rows])
    return first + "|---" * len(head) + "|\n" + "".join(others)


def check_all(setup: Setup, names: list[str], tries: int, rewrites_manual: bool) -> int:
    rows: list[list[str]] = []
    outcomes = Outcomes()
    for name in names:
        application = APPLICATIONS[name]()
        with outcomes.check(name):
            try:
                application.install()
            except Failure as failure:
                raise Skip(failure) from None
            check(setup, name, application, tries, rows)
            if application.lines and setup.has_line:
                check_lines(setup, name, application)
    if rewrites_manual and len(rows) == len(APPLICATIONS):
        text, new = MANUAL.read_text(), table(HEAD, rows)
        MANUAL.write_text(re.sub(r"\| application \| language .*\n(\|.*\n)*", new, text))
    elif rewrites_manual:
        print(f"{MANUAL} stays as it is, because not every application has a row")
    print(f"\n{table(HEAD + TIMES, rows)}\nlogs: {setup.logs}")
    return outcomes.finish()


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, epilog=f"NAME: {' '.join(APPLICATIONS)}")
    add = parser.add_argument
    add("litefs", type=Path, metavar="LITEFS")
    add("names", nargs="*", metavar="NAME", help="the default is all")
    add("--rate", metavar="NAME", help="measure a page with and without write forwarding instead")
    add("--locality", choices=locality.SITES, help="measure the share of local views instead")
    add("--tries", type=int, default=1, help="new clusters while a request is too slow (1)")
    add("--no-line", action="store_true", help="leave out the line that an application needs")
    add("--user-space", action="store_true", help="run without FUSE passthrough")
    add("--manual", action="store_true", help="rewrite the table in the manual")
    add("--logs", type=Path, default=TOP / "target/check-applications")
    args = parser.parse_intermixed_args()
    if unknown := {*args.names, args.rate} - {*APPLICATIONS, None}:
        parser.error(f"unknown name: {' '.join(unknown)}; --help lists the names")
    if not args.litefs.is_file():
        parser.error(f"{args.litefs} is missing; build it first")
    if args.tries < 1:
        parser.error("--tries must be at least 1")
    return args


def main() -> int:
    args = arguments()
    if reason := why_no_mount():
        return skip_all(reason)
    allow_user_mounts()
    exit_on_sigterm()
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # applications would compile at each start
    setup = Setup(args.litefs.resolve(), args.logs.resolve(), not args.no_line, not args.user_space)
    if not (args.rate or args.locality):
        return check_all(setup, args.names or list(APPLICATIONS), args.tries, args.manual)
    try:
        if args.locality:
            locality.measure(setup, args.locality)
        else:
            application = APPLICATIONS[args.rate]()
            application.install()
            rate.measure(setup, args.rate, application)
    except Failure as failure:
        sys.exit(f"failed: {args.rate or args.locality}: {failure}\nlogs: {setup.logs}")
    return 0
