"""Compares `litefs cost` with the bytes and requests that are counted outside litefs.

The program `wan` counts the IP packets between the hosts, and a relay counts the requests to S3.
Each case has a cluster of its own, with a secret. A figure that is over 10 % off is a failure.
"""

import json
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

from litefs_tools.harness import report, stores
from litefs_tools.harness.distance import region_of
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.processes import scratch
from litefs_tools.harness.programs import need
from litefs_tools.harness.relay import Relay

from .options import Options
from .regions import NEAR, NOTES, SIX, THREE, TITLES
from .sites import Layout, Site

MONTH_SECONDS = 30 * 86400
TOLERANCE = 0.1
# The first uploads, the padding of the proxy's connections and the lease of the start are over.
SETTLING_SECONDS = 35
BYTES, REQUESTS, UPLOADED = "GB between regions", "write requests to S3", "GB to S3"


class Case(NamedTuple):
    layout: Layout
    durability: str = "quorum"
    rate: float = 0  # commits a second
    row_len: int = 0  # random bytes in each commit
    # If set, a user in this region posts the rows through the proxy. No description has that.
    user: str = ""

    def title(self) -> str:
        work = f"{self.rate:g} commits a second of {self.row_len:,} bytes, `{self.durability}`"
        work += f", posted in {self.user}" if self.user else ""
        return f"{TITLES[self.layout.name]}: {work if self.rate else 'idle'}"

    def flags(self) -> list[str]:
        flags = ["--regions", ",".join(self.layout.voters), "--durability", self.durability]
        flags += ["--followers", ",".join(self.layout.followers)] if self.layout.followers else []
        flags += ["--commits", str(self.rate), "--commit-size", str(self.row_len)]
        return [*flags, "--backup", "s3"]


CASES = [
    Case(THREE),
    Case(NEAR),
    Case(SIX),
    Case(THREE, "quorum", 5, 300),
    Case(THREE, "gated", 30, 300),
    Case(NEAR, "async", 20, 1000),
    Case(SIX, "quorum", 0.2, 100),
    Case(THREE, "quorum", 2, 2000, "sin"),
]


class BackedUpSite(Site):
    """A site whose nodes know their regions, and whose first voter has the S3 server."""

    durability = backup_url = ""

    def config(self, region: str) -> dict[str, Any]:
        config = super().config(region)
        config["lease"] |= {"region": region_of(region), "priority": int(region == self.home)}
        return config | {"durability": self.durability, "backup": {"url": self.backup_url}}


@contextmanager
def running(options: Options, case: Case) -> Iterator[tuple[Site, Relay]]:
    with ExitStack() as stack:
        site = BackedUpSite(options, case.layout, NOTES, stack.enter_context(scratch()))
        stack.callback(site.end)
        with site.network.inside(site.home):
            s3 = stack.enter_context(stores.s3(site.top / "s3"))
            relay = stack.enter_context(Relay(s3.port))
        site.durability, site.backup_url = case.durability, stores.url(relay.port, "app")
        site.restore()
        with site.connect() as db:
            db.executescript(NOTES.schema)
        site.catch_up()
        yield site, relay


def write(site: Site, case: Case, ended: threading.Event) -> None:
    began, commit_count = time.monotonic(), 0
    with site.connect() as db:
        while case.rate and not ended.wait(began + commit_count / case.rate - time.monotonic()):
            if not case.user:
                db.execute("INSERT INTO notes(body) VALUES (randomblob(?))", [case.row_len])
            elif (response := site.ask(case.user, "/notes", b"x" * case.row_len)).status != 200:
                raise Failure(f"a user in {case.user} got {response.status}: {response.text}")
            commit_count += 1


def counters(site: Site, relay: Relay) -> Counter[str]:
    ways = [(a, b) for a in site.regions for b in site.regions if region_of(a) != region_of(b)]
    sent = sum(int(site.network.tell("sent", *way)) for way in ways)
    with relay.lock:
        requests = sum(relay.counts[kind] for kind in ("PUT", "POST", "LIST"))
        return Counter({BYTES: sent, REQUESTS: requests, UPLOADED: relay.counts["bytes up"]})


def predicted(done: subprocess.CompletedProcess[str]) -> dict[str, float]:
    """Returns a month without snapshots and daily checks, which no short run has."""
    if done.returncode:
        raise Failure(f"litefs cost: {done.stderr.strip()}")
    month = json.loads(done.stdout)["month"]
    uploads = month["backup"]["uploads"]
    return {
        BYTES: month["bytesBetweenRegions"],
        REQUESTS: uploads["writeRequests"],
        UPLOADED: uploads["sentBytes"],
    }


def compare(options: Options, case: Case) -> None:
    ended = threading.Event()
    with running(options, case) as (site, relay), ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write, site, case, ended)
        try:
            time.sleep(SETTLING_SECONDS)
            before, began = counters(site, relay), time.monotonic()
            window = f"{options.counted_seconds:g}s"
            measured = predicted(site.command("fra", "cost", "--json", "--window", window))
            counts, seconds = counters(site, relay) - before, time.monotonic() - began
        finally:
            ended.set()
        writer.result()
    words = [str(options.litefs), "cost", "--json", *case.flags()]
    described = predicted(subprocess.run(words, text=True, capture_output=True))
    cells: list[str] = []
    for name, unit in [(BYTES, 1e9), (REQUESTS, 1), (UPLOADED, 1e9)]:
        counted = counts[name] / seconds * MONTH_SECONDS
        figures = [measured[name], *([] if case.user else [described[name]])]
        if not (counted or any(figures)):
            cells.append("–")
            continue
        errors = [figure / max(counted, 1) - 1 for figure in figures]
        percents = "; ".join(f"{100 * error:+.1f} %" for error in errors)
        cells.append(f"{report.number(counted / unit)} ({percents})")
        # A description does not say which pages a commit writes, and the backup stores pages.
        if max(map(abs, errors[:1] if name == UPLOADED else errors)) > TOLERANCE:
            report.failed(case.title(), Failure(f"{name} are over {TOLERANCE:.0%} off"))
    report.row(case.title(), *cells)


def run(options: Options) -> None:
    need(options.litefs)
    stores.isolate()
    stores.install()  # The hosts reach no package index.
    title = f"A month, scaled from {options.counted_seconds:g} s (error if measured; if described)"
    report.table(title, "", BYTES, REQUESTS, UPLOADED)
    for case in CASES:
        try:
            compare(options, case)
        except Failure as failure:
            report.failed(case.title(), failure)
