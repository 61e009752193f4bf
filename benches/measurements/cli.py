"""Runs the parts that the command line names."""

import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

from litefs_tools.harness import report
from litefs_tools.harness.errors import Failure

from . import (
    account,
    backup_rows,
    built_in,
    capped,
    cost,
    cpu_rows,
    deploys,
    drivers,
    endurance,
    files,
    forwarding,
    gated,
    growth,
    instructions,
    locality,
    manual,
    options,
    peers,
    regions,
    requests,
    sleep,
    small,
    speed,
    training,
    visitors,
    voters,
    watching,
)

PARTS = {
    "speed": speed.run,
    "account": account.run,
    "peers": peers.run,
    "failover": built_in.failover,
    "start": built_in.start,
    "growth": growth.run,
    "small": small.run,
    "capped": capped.run,
    "volume": endurance.run_volume,
    "hour": endurance.run_hour,
    "requests": requests.run,
    "regions": regions.run,
    "gated": gated.run,
    "deploys": deploys.run,
    "site": built_in.site,
    "voters": voters.run,
    "sleep": sleep.run,
    "visitors": visitors.run,
    "locality": locality.run,
    "forwarding": forwarding.run,
    "drivers": drivers.run,
    "watching": watching.run,
    "backups": backup_rows.run,
    "cost": cost.run,
    "files": files.run,
    "cpu": cpu_rows.run,
    "training": training.run,
}


@contextmanager
def awake_cores() -> Iterator[None]:
    """Asks for wake-ups without latency (Documentation/power/pm_qos_interface.rst of Linux)."""
    try:
        request = open("/dev/cpu_dma_latency", "wb", buffering=0)  # noqa: SIM115
    except OSError as error:
        raise Failure(f"--awake needs root, and a kernel with cpuidle: {error}") from error
    with request:
        request.write(bytes(4))
        yield


def main() -> int:
    chosen = options.parse()
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    try:
        if chosen.parts == ["instructions"]:
            return instructions.run(chosen.update)
        if chosen.writes_page:
            manual.run(chosen.litefs, chosen.parts, chosen.is_trained)
            return 1 if report.failures else 0
        report.surroundings(chosen.litefs)
        with awake_cores() if chosen.is_awake else nullcontext():
            for part in chosen.parts:
                PARTS[part](chosen)
    except (Failure, subprocess.CalledProcessError) as failure:
        print(f"bench: {failure}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    return 1 if report.failures else 0
