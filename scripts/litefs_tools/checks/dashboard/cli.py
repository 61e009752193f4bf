"""Checks the dashboard in a real Chromium, directly at a node and through `litefs dashboard`.

It needs root, `chromium` and Playwright; `make e2e PART=dashboard` installs them.
The last line is "N passed, N failed, N skipped".
"""

import argparse
import os
from pathlib import Path

from litefs_tools.harness.browser import why_no_browser
from litefs_tools.harness.checks import Outcomes, exit_on_sigterm, skip_all, why_no_mount
from litefs_tools.harness.namespaces import confine_if_allowed


def run_checks(litefs: Path) -> int:
    from . import afar, checks, fixture, regions, sleep

    outcomes = Outcomes()
    with fixture.chromium() as browser:
        for listed in (checks.OF_THE_PAGE, checks.OF_RIGHTS):
            with fixture.start(litefs, browser) as shared:
                for check in listed:
                    with outcomes.check(check.__name__), shared:
                        check(shared)
        for run in (regions.run, afar.run, sleep.run):
            run(litefs, browser, outcomes)
    return outcomes.finish()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("litefs", type=Path, metavar="LITEFS_BINARY")
    help = "measure the page with so many nodes and databases instead"
    parser.add_argument("--scale", type=int, nargs=2, metavar=("NODES", "DATABASES"), help=help)
    args = parser.parse_args()
    if not args.litefs.is_file():
        parser.error(f"{args.litefs} is missing")
    if reason := why_no_mount() or why_no_browser():
        return skip_all(reason)
    os.environ["PYTHONUNBUFFERED"] = "1"
    confine_if_allowed()
    exit_on_sigterm()
    if args.scale:
        from . import fixture, scale

        with fixture.chromium() as browser:
            scale.run(args.litefs.resolve(), browser, *args.scale)
        return 0
    return run_checks(args.litefs.resolve())
