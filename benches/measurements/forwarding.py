"""Both kinds of write forwarding, on both FUSE paths, with a program that keeps Node's defaults."""

import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from statistics import median

from litefs_tools.harness import report
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.install import node
from litefs_tools.harness.nodes import WITHOUT_PASSTHROUGH
from litefs_tools.harness.paths import BENCHES

from .options import Options
from .sites import PROGRAM, Layout, Program, Site, running

LAYOUT = Layout("neighbours", ["iad", "ord", "yyz"], is_near=True)
PLACES = {"primary": "iad", "replica": "ord"}
COLUMNS = {
    f"`{kind}`{title}": {"write-forwarding": kind, **path}
    for title, path in {"": {}, ", no passthrough": WITHOUT_PASSTHROUGH}.items()
    for kind in ("sqlite-preload", "sqlite")
}


def ask(site: Site, region: str, path: str) -> str:
    """Asks the program itself. The proxy would send a write to the primary."""
    response = site.ask(region, path, port=PROGRAM)
    if response.status != 200:
        raise Failure(f"{path} in {region}: {response.text}")
    return response.text


def commit_at_random(site: Site, rate: int, is_over: threading.Event) -> None:
    dice = random.Random(rate)
    with site.connect() as db:
        due = time.monotonic()
        while not is_over.wait((due := due + dice.expovariate(rate)) - time.monotonic()):
            db.execute("insert into posts(body) values(0)")


def read_first(site: Site, rate: int) -> str:
    """Counts the transactions that succeed. The last loan has ended before each."""
    count, is_over, dice = 100 * site.options.rounds, threading.Event(), random.Random(0)
    with ThreadPoolExecutor() as pool:
        writer = pool.submit(commit_at_random, site, rate, is_over)
        try:
            results = []
            for _ in range(count):
                time.sleep(dice.uniform(0.25, 0.45))
                results.append(ask(site, PLACES["replica"], "/write"))
        finally:
            is_over.set()
        writer.result()
    if others := set(results) - {"written", "database is locked"}:
        raise Failure(f"a write failed with: {others.pop()}")
    return f"{results.count('written')} of {count}"


def time_ratios(sites: list[Site], region: str, path: str) -> list[float]:
    rounds = range(sites[0].options.rounds)
    ratios = [[float(ask(site, region, path)) for site in sites] for _ in rounds]
    return [median(column) for column in zip(*ratios, strict=True)]


def run(options: Options) -> None:
    command = [node(), BENCHES / "page.js", "{db}", "{port}"]
    schema = "pragma journal_mode=wal; create table posts(id integer primary key, body)"
    with ExitStack() as stack:
        programs = (Program(command, schema, {}, "gated", more) for more in COLUMNS.values())
        sites = [stack.enter_context(running(options, LAYOUT, it)) for it in programs]
        for site in sites:
            ask(site, site.home, "/fill")
            site.catch_up()
        report.table("Write forwarding", "", *COLUMNS)
        for place, region in PLACES.items():
            cells = (f"{1 / it:.2f}" for it in time_ratios(sites, region, "/selects"))
            report.row(f"rate of a SELECT, {place}", *cells)
        for place, region in PLACES.items():
            cells = (f"{it:.2f}" for it in time_ratios(sites, region, "/page"))
            report.row(f"time of a page with twenty queries, {place}", *cells)
        for rate in 4, 10:
            with ThreadPoolExecutor(len(sites)) as pool:
                counts = list(pool.map(read_first, sites, [rate] * len(sites)))
            report.row(f"transactions that read first, beside {rate} commits a second", *counts)
