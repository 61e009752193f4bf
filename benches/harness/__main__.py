"""Runs the parts that the command line names."""

import signal
import subprocess
import sys

from . import account, growth, instructions, options, peers, report, requests, speed
from .processes import Failure

PARTS = {
    "speed": speed.run,
    "account": account.run,
    "peers": peers.run,
    "growth": growth.run,
    "requests": requests.run,
}


def main() -> int:
    chosen = options.parse()
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    try:
        if chosen.parts == ["instructions"]:
            return instructions.run(chosen.update)
        report.surroundings(chosen.litefs)
        for part in chosen.parts:
            PARTS[part](chosen)
    except (Failure, subprocess.CalledProcessError) as failure:
        print(f"bench: {failure}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    return 1 if report.failures else 0


sys.exit(main())
