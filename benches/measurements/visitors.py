"""How long far visitors wait for the primary, with the settings of `litefs init`."""

import math
import os
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from itertools import combinations
from statistics import median

from litefs_tools.harness import report
from litefs_tools.harness.errors import Failure

from .options import Options
from .regions import good
from .sites import Program, Site, running
from .voters import PROGRAM, WORLD

# The title of each kind of link, and its keys for `wan`.
LINKS = {
    "clean": ("clean links", ""),
    "lossy": ("1 % of packets lost", "loss=0.01"),
    "narrow": ("20 Mbit/s, beside uploads of 20 MB", "mbit=20"),
}
KEYS = {"memory": "64MiB", "files": {"paths": ["uploads/**"]}}
EVERYWHERE = replace(PROGRAM, more={**KEYS, **PROGRAM.more})
ON_PRIMARY = replace(PROGRAM, more=KEYS, proxy={"cache": True}, is_primary_only=True)
# Seconds before each visit, in which Linux would shrink the window of a connection.
QUIET = 1.5

Visit = Callable[[Site], float]


def post(user: str, path: str, size: int = 4) -> Visit:
    return lambda site: good(site.ask(user, path, os.urandom(size))).seconds


def shown_in_fra(site: Site) -> float:
    note = os.urandom(8)
    with site.connect("fra") as db, ThreadPoolExecutor(1) as user:
        posted = user.submit(site.ask, "sin", "/notes", note)
        while not db.execute("SELECT 1 FROM notes WHERE body = ?", [note]).fetchall():
            if posted.done() and time.monotonic() > good(posted.result()).received + 60:
                raise Failure("fra does not show a note")
            time.sleep(0.002)
        return time.monotonic() - good(posted.result()).sent


def page(site: Site) -> float:
    return good(site.ask("sin", "/page")).seconds


def page_with_assets(site: Site) -> float:
    began = good(site.ask("sin", "/page")).sent
    with ThreadPoolExecutor(20) as browser:
        assets = browser.map(lambda no: good(site.ask("sin", f"/assets/{no}.js")), range(20))
        return max(asset.received for asset in assets) - began


WRITES: dict[str, Visit] = {
    "a small POST from fra": post("fra", "/notes"),
    "a small POST from sin": post("sin", "/notes"),
    "sin writes, and fra shows it": shown_in_fra,
    "a POST from sin that returns 60 KB": post("sin", "/page"),
    "an upload of 2 MB from sin": post("sin", "/upload", 2_000_000),
}
READS: dict[str, Visit] = {
    "a program on the primary only: a page of 60 KB in sin": page,
    "the same with 20 assets, for a new visitor": page_with_assets,
}


@contextmanager
def links(site: Site, kind: str) -> Iterator[None]:
    """On narrow links, sin keeps uploading. The program stores none of that."""
    for pair in combinations(site.regions, 2):
        site.network.tell("link", *pair, keys=LINKS[kind][1])
    is_over = threading.Event()

    def upload() -> None:
        while kind == "narrow" and not is_over.is_set():
            good(site.ask("sin", "/echo", bytes(20_000_000)))

    with ThreadPoolExecutor(1) as user:
        uploads = user.submit(upload)
        try:
            yield
        finally:
            is_over.set()
        uploads.result()


def measure(
    options: Options, kind: str, program: Program, visits: Mapping[str, Visit]
) -> dict[str, list[float]]:
    """Returns the seconds of each visit. Fails if a request does, or if the role moves."""
    times = defaultdict(list)
    with running(options, WORLD, program) as site:
        (site.mount(site.home) / "uploads").mkdir(exist_ok=True)
        epoch = site.api(site.home, "/v1/cluster")["epoch"]
        with links(site, kind):
            for name, visit in list(visits.items()) * 10 * options.rounds:
                time.sleep(QUIET)
                times[name].append(visit(site))
        if site.api(site.home, "/v1/cluster")["epoch"] != epoch:
            raise Failure("the primary has lost its role")
    return times


def cell(seconds: list[float] | None) -> str:
    if not seconds:
        return "failed"
    slow = sorted(seconds)[math.ceil(0.99 * len(seconds)) - 1]
    return f"{1000 * median(seconds):,.0f}; {1000 * slow:,.0f}"


def run(options: Options) -> None:
    found: dict[str, dict[str, list[float]]] = {it: {} for it in LINKS if it in options.rows}
    for kind, times in found.items():
        for program, visits in (EVERYWHERE, WRITES), (ON_PRIMARY, READS):
            try:
                times.update(measure(options, kind, program, visits))
            except Failure as failure:
                report.failed(kind, failure)
    report.table("Far visitors", "ms: median; 99 %", *(LINKS[kind][0] for kind in found))
    for name in WRITES | READS:
        report.row(name, *(cell(times.get(name)) for times in found.values()))
