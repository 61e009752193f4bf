"""Replaces all machines of a site again and again, as a platform does, while users write.

A new machine has an empty disk and another address. An old one gets SIGTERM once the new ones are
healthy. Nobody gives litefs a command.
"""

import itertools
import sqlite3
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass

from litefs_tools.harness import report
from litefs_tools.harness.distance import region_of
from litefs_tools.harness.errors import Failure

from . import outages
from .options import Options
from .regions import spread
from .sites import Layout, Response, Site, running
from .voters import PROGRAM

REGIONS = ["iad", "fra", "sin"]
# Each region has so many addresses, which its machines use in turn.
ADDRESS_COUNT = 4
BLUE_GREEN_COUNT, ROLLING_COUNT = 10, 20


@dataclass(frozen=True)
class Write:
    body: bytes
    response: Response


class Platform:
    """Starts and stops the machines, and is the load balancer of each region."""

    def __init__(self, site: Site) -> None:
        self.site, self.serving = site, {region: region for region in REGIONS}
        self.under_way: Counter[str] = Counter()
        self.lock, self.note_nos = threading.Lock(), itertools.count()

    def post(self, region: str) -> Write:
        with self.lock:
            node, body = self.serving[region], f"note {next(self.note_nos)}".encode()
            self.under_way[node] += 1
        response = self.site.ask(node, "/notes", body)
        with self.lock:
            self.under_way[node] -= 1
        return Write(body, response)

    def replace(self, regions: Sequence[str]) -> None:
        site, old = self.site, [self.serving[region] for region in regions]
        new = [successor(node) for node in old]
        site.peers = [*site.nodes, *new]
        for node in new:
            site.start(node)

        def is_healthy(node: str) -> bool:
            site.nodes[node].check_is_running()
            return site.ask(node, "/litefs/health").status == 200

        site.wait_for(f"{new} to be healthy", lambda: all(map(is_healthy, new)))
        with self.lock:
            self.serving.update(zip(regions, new, strict=True))
        site.wait_for("the last responses", lambda: not any(self.under_way[node] for node in old))
        site.destroy(old)

    @contextmanager
    def users(self) -> Iterator[list[Write]]:
        """Users in all regions take turns to POST. No request waits for the one before it."""
        writes: list[Write] = []
        is_over = threading.Event()
        # The farthest primary still has time for each commit.
        pause = 1.5 * max(self.site.distance.majority(region) for region in REGIONS)

        def send() -> None:
            for region in itertools.cycle(REGIONS):
                posts.submit(lambda user: writes.append(self.post(user)), region)
                if is_over.wait(pause):
                    return

        with ThreadPoolExecutor(256) as posts, ThreadPoolExecutor(1) as sender:
            sender.submit(send)
            try:
                yield writes
            finally:
                is_over.set()

    def stored(self) -> list[Counter[bytes]]:
        """Returns the notes of each machine, once all have the same position."""
        self.site.catch_up()
        found = []
        for node in self.site.nodes:
            with self.site.connect(node) as db:
                found.append(Counter(body for (body,) in db.execute("SELECT body FROM notes")))
        return found


def machine(region: str, no: int) -> str:
    return f"{region}-{no}" if no else region


def successor(node: str) -> str:
    no = int(node.partition("-")[2] or 0)
    return machine(region_of(node), (no + 1) % ADDRESS_COUNT)


def measure(platform: Platform, title: str, steps: Sequence[Sequence[str]]) -> None:
    site, times = platform.site, []
    with platform.users() as writes:
        site.wait_for("writes", lambda: len(writes) >= len(REGIONS))
        for regions in steps:
            began = time.monotonic()
            platform.replace(regions)
            times.append(time.monotonic() - began)
            if site.options.is_verbose:
                now = f"{time.strftime('%T')} {', '.join(site.nodes)} after {times[-1]:.1f} s"
                refused = sum(write.response.status != 200 for write in writes)
                print(f"{now}; {refused} of {len(writes)} refused", file=sys.stderr)
        count = len(writes)
        site.wait_for("writes", lambda: len(writes) >= count + 2 * len(REGIONS))
    good = [write.body for write in writes if write.response.status == 200]
    bad = [write.response for write in writes if write.response.status != 200]
    stored = platform.stored()
    lost = sum(any(not notes[body] for notes in stored) for body in good)
    doubled = sum(any(notes[write.body] > 1 for notes in stored) for write in writes)
    slowest = max(write.response.seconds for write in writes)
    errors = outages.listed(Counter(map(outages.name, bad)))
    figures = [str(len(writes)), str(lost), str(doubled), errors, f"{slowest:.2f} s"]
    report.row(title, *figures, spread(times))
    if lost or doubled or bad:
        texts = "".join(f"\n  {text}" for text in {r.text for r in bad})
        raise Failure(f"{lost} lost, {doubled} doubled, {len(bad)} refused{texts}")


def run(options: Options) -> None:
    columns = ["writes", "lost", "doubled", "refused", "slowest write", "one step: median (range)"]
    report.table(f"Deploys across {', '.join(REGIONS)}", "", *columns)
    spares = [machine(region, no) for no in range(1, ADDRESS_COUNT) for region in REGIONS]
    rolling = [[REGIONS[no % len(REGIONS)]] for no in range(ROLLING_COUNT)]
    plan = [
        (f"{BLUE_GREEN_COUNT} blue-green deploys", [REGIONS] * BLUE_GREEN_COUNT),
        (f"then {ROLLING_COUNT} rolling replacements", rolling),
    ]
    layout = Layout("deploys", REGIONS, spares=spares, is_near=True)
    with running(options, layout, PROGRAM) as site:
        platform = Platform(site)
        for title, steps in plan:
            try:
                measure(platform, title, steps)
            except (Failure, sqlite3.Error) as failure:
                report.failed(title, Failure(failure))
