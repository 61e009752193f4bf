"""Cuts off or kills the primary, while its workers claim jobs."""

import itertools
import random
import time
from collections import Counter

from .cluster import Site
from .mails import CALM_PAUSE, calm

KINDS = ("cut", "kill")
# The pause of the primary's workers around a fault. Each must claim a job before the lease ends.
HURRIED_PAUSE = 0.1


def fail_over(site: Site, kind: str) -> None:
    """Needs a settled site, and leaves one."""
    old, server = site.primary, site.server
    host = site.address(old)
    server.set_pace(lambda mail: HURRIED_PAUSE if mail.host == host else CALM_PAUSE)
    # The fault comes at any step of a job: the claim, the wait or the mail.
    time.sleep(random.uniform(0, 3 * HURRIED_PAUSE))
    if kind == "cut":
        site.cut_off(old)
    else:
        old.crash()
    site.await_mails(*(node for node in site.nodes if node is not old))
    if kind == "cut":
        site.network.tell("heal")
    # A worker that still waits could send its mail as it ends.
    site.wait_for(f"the workers of {old.name} to end", lambda: host not in server.connected)
    server.set_pace(calm)
    if kind == "kill":
        old.start()
    site.settle()


def run_faults(site: Site, count: int) -> str:
    """Takes the kinds in turn. Prints a line for each fault, and returns the sums."""
    faults, with_repeats = Counter[str](), Counter[str]()
    for fault_no, kind in zip(range(1, count + 1), itertools.cycle(KINDS)):
        old, began, old_count = site.primary, time.monotonic(), len(site.server.mails)
        fail_over(site, kind)
        repeaters = site.server.repeaters(old_count)
        faults[kind] += 1
        with_repeats[kind] += bool(repeaters)
        took, move = time.monotonic() - began, f"from {old.name} to {site.primary.name}"
        result = f"{len(repeaters)} of {len(site.workers)} workers repeated a mail"
        print(f"{kind} {fault_no}/{count}, {move} ({took:.0f} s): {result}", flush=True)
    sums = (f"{with_repeats[kind]} of {faults[kind]} {kind}s" for kind in KINDS)
    return f"duplicates in {' and '.join(sums)}"
