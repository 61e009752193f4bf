"""The layout that `litefs init` writes: all nodes are candidates, and three near ones vote."""

import time
from collections import Counter
from dataclasses import replace
from statistics import median

from litefs_tools.harness import report

from . import outages
from .options import Options
from .outages import Outage
from .regions import NOTES, beside, errors_of, good, spread
from .sites import Layout, Site, running

PROGRAM = replace(NOTES, durability="gated", more={"write-forwarding": "sqlite"})
# The first three of each are to vote.
LONDON = Layout("london", ["lhr", "fra", "iad", "ord", "yyz"], is_near=True)
WORLD = Layout("world", ["iad", "ord", "lhr", "fra", "sin", "syd"], is_near=True)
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


def write(site: Site, user: str) -> None:
    posts = [good(site.ask(user, "/notes", b"note")) for _ in range(7 * site.options.rounds)]
    took = beside(median(post.seconds for post in posts), site.distance.write(user, site.home))
    report.row(", ".join(site.regions), f"a write from {user}", f"{took} ms", "none")


def kill(site: Site) -> Outage:
    settle(site)
    return outages.failover(site, is_cut=False)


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


def run(options: Options) -> None:
    report.table("Three near voters", "regions", "what", "time", "failed writes")
    for layout, users in (LONDON, ["lhr"]), (WORLD, ["iad", "sin"]):
        with running(options, layout, PROGRAM) as site:
            settle(site)
            for user in users:
                write(site, user)
    with running(options, NEIGHBOURS, PROGRAM) as site:
        rows = {"write pause after a kill": kill, "a cut-off voter is replaced": cut_voter}
        for what, measure in rows.items():
            measured = [measure(site) for _ in range(options.rounds)]
            times = spread([it.seconds for it in measured])
            report.row(", ".join(site.regions), what, times, errors_of(measured))
