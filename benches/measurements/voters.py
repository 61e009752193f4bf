"""Writes and outages with the settings of `litefs init`, under which three near nodes vote."""

import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import replace
from statistics import median

from litefs_tools.harness import report

from . import outages
from .options import Options
from .outages import Outage
from .regions import NOTES, USERS, errors_of, good, spread
from .sites import Layout, Site, running

# What `litefs init` chooses for a Python program.
PROGRAM = replace(NOTES, durability="gated", more={"write-forwarding": "sqlite-preload"})
# The first three of each are to vote.
WORLD = Layout("world", ["iad", "fra", "sin"], is_near=True)
NEIGHBOURS = Layout("neighbours", ["iad", "ord", "yyz", "fra", "sin", "syd"], is_near=True)
# A successor keeps the lease of the former primary for so many seconds.
INHERITED = 15


def voters(site: Site) -> set[str]:
    state = site.api(site.home, "/v1/cluster")
    return set() if state["isChanging"] else {it["hostname"] for it in state["voters"]}


def settle(site: Site) -> None:
    site.restore()
    site.wait_for("the nearest node's vote", lambda: site.regions[1] in voters(site))
    time.sleep(INHERITED)
    site.distance.voters = sorted(voters(site))


def failover(site: Site, is_cut: bool) -> Outage:
    settle(site)
    return outages.failover(site, is_cut)


def cut_voter(site: Site) -> Outage:
    """Measures from the cut of a voter until three other nodes vote."""
    site.restore()
    lost = site.regions[1]
    site.wait_for("the nearest node's vote", lambda: lost in voters(site))
    with outages.steady_users(site, [name for name in site.regions if name != lost]) as responses:
        site.wait_for("writes", lambda: len(responses) > 20)
        began = time.monotonic()
        site.network.tell("isolate", lost)
        site.wait_for("three voters", lambda: len(voters(site) - {lost}) == 3)
        seconds = time.monotonic() - began
    return Outage(seconds, 0, Counter(outages.name(it) for it in responses if it.status != 200))


def figures(site: Site) -> Iterator[tuple[str, str]]:
    rounds = range(site.options.rounds)
    settle(site)
    for user in USERS:
        posts = [good(site.ask(user, "/notes", b"note")) for _ in range(7 * len(rounds))]
        yield f"a write from {user}", f"{1000 * median(it.seconds for it in posts):.0f} ms"
    for fault, is_cut in ("kill", False), ("cut", True):
        measured = [failover(site, is_cut) for _ in rounds]
        yield f"write pause after a {fault}", spread([it.seconds for it in measured])
        yield f"failed writes in all {fault}s", errors_of(measured)
    if site.layout is NEIGHBOURS:
        measured = [cut_voter(site) for _ in rounds]
        yield "a standby replaces a cut-off voter", spread([it.seconds for it in measured])
        yield "failed writes meanwhile", errors_of(measured)


def run(options: Options) -> None:
    found: dict[str, dict[str, str]] = defaultdict(dict)
    titles = [", ".join(it.voters) for it in (WORLD, NEIGHBOURS)]
    for title, layout in zip(titles, (WORLD, NEIGHBOURS), strict=True):
        with running(options, layout, PROGRAM) as site:
            for name, text in figures(site):
                found[name][title] = text
    report.table("Three voters, with the primary in iad", "regions", *titles)
    for name, cells in found.items():
        report.row(name, *(cells.get(title, "–") for title in titles))
