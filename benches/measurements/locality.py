"""How many views of far visitors need no trip to the primary, on small sites with made-up traffic.

Each region has 300 requests a day, in visits of one to nine pages. Popular pages follow Zipf's
law. Days pass without their idle time, and the links are short.
"""

import itertools
import random
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace

from litefs_tools.harness import report
from litefs_tools.harness.paths import BENCHES
from litefs_tools.harness.processes import scratch, stop

from .options import Options
from .regions import good
from .sites import Site, running
from .voters import PROGRAM, WORLD

DAY_COUNT, REQUEST_COUNT = 3, 300
# So many visits end with a POST.
POST_SHARE = 0.1
# Seconds of a visitor's pause beside a commit. The primary watches a run for up to 0.1 s.
PAUSE = 0.15
# Seconds without visitors before a deploy. Nodes store what they have learned every three.
NIGHT = 7

WORDS = ["".join(word) for word in itertools.product("bdklmnrst", "aeiou", "lnrs", "aio")]
random.Random(0).shuffle(WORDS)
POSTS = [f"{first}-{second}" for first, second in zip(WORDS[:60], WORDS[60:120], strict=True)]


def popular(dice: random.Random, choices: Sequence[str]) -> str:
    return dice.choices(choices, [1 / no for no in range(1, len(choices) + 1)])[0]


def blog(dice: random.Random) -> str:
    post, tag = popular(dice, POSTS), popular(dice, WORDS[:12])
    pages = ["/", "/about", "/archive", f"/tags/{tag}", f"/blog/{post}"]
    return dice.choices(pages, [20, 4, 4, 12, 60])[0]


def profiles(dice: random.Random) -> str:
    user = popular(dice, WORDS[:200])
    project = WORDS[(WORDS.index(user) * 7 + dice.randrange(3)) % len(WORDS)]
    pages = ["/", "/explore", f"/{user}", f"/{user}/followers", f"/{user}/{project}"]
    return dice.choices(pages, [15, 5, 35, 10, 35])[0]


def workspace(dice: random.Random) -> str:
    pages = ["/dashboard", "/inbox", "/reports", "/settings", f"/projects/{dice.randrange(40)}"]
    return dice.choices(pages, [30, 20, 10, 5, 35])[0]


@dataclass(frozen=True)
class Kind:
    page: Callable[[random.Random], str]
    prefixes: Sequence[str] = ("",)
    is_tracked: bool = False
    has_stamp: bool = False


KINDS = {
    "a plain blog": Kind(blog),
    "the blog with tracking parameters": Kind(blog, is_tracked=True),
    "the blog with five locale prefixes": Kind(blog, ["/en", "/de", "/fr", "/es", "/pt-br"]),
    "user names as the first segment": Kind(profiles),
    "a session stamp at each visit": Kind(workspace, has_stamp=True),
}


def visits(kind: Kind, day: int) -> Iterator[tuple[str, list[str], bool]]:
    """Yields the region and the pages of each visit, and whether it ends with a POST."""
    dice, left = random.Random(day), dict.fromkeys(WORLD.voters, REQUEST_COUNT)
    while regions := [region for region, count in left.items() if count > 0]:
        region, prefix = dice.choice(regions), popular(dice, kind.prefixes)
        pages = [prefix + kind.page(dice) for _ in range(dice.randint(1, 9))]
        source = dice.choice(["utm_source=mail&utm_campaign=", "fbclid=", "gclid="])
        click_id, posts = dice.randbytes(12).hex(), dice.random() < POST_SHARE
        pages[0] += f"?{source}{click_id}" if kind.is_tracked else ""
        left[region] -= len(pages) + posts
        yield region, pages, posts


def pass_day(site: Site, kind: Kind, day: int) -> list[str]:
    """Returns the share of far views without a trip: of all, and of those after a visit's first."""
    views: list[tuple[int, bool]] = []
    for visit_no, (region, pages, posts) in enumerate(visits(kind, day)):
        jar = {"visit": f"{day}-{visit_no}"} if kind.has_stamp else {}
        for index, page in enumerate(pages):
            cookie = "; ".join(f"{name}={value}" for name, value in jar.items() if value)
            is_stamped = kind.has_stamp and index == 0
            time.sleep(PAUSE * is_stamped)
            response = good(site.ask(region, page, Cookie=cookie))
            time.sleep(PAUSE * is_stamped)
            jar.update(pair.partition("=")[::2] for pair in response.cookie.split("; ") if pair)
            views += [(index, response.text == region)] if region != site.home else []
        if posts:
            time.sleep(PAUSE)
            good(site.ask(region, "/comments", b"text"))
    shares = [[is_local for index, is_local in views if index >= first] for first in (0, 1)]
    return [f"{100 * sum(share) / len(share):.0f}" for share in shares]


def measure(options: Options, kind: Kind) -> list[str]:
    with scratch() as top:
        (release := top / "release").write_text("0")
        deploy = {"check": "/up", "sources": [str(release)]}
        program = replace(
            PROGRAM,
            command=[sys.executable, BENCHES / "small_site.py", "{db}", "{port}", "{node}"],
            more={**PROGRAM.more, "deploy": deploy},
        )
        with running(options, WORLD, program) as site:
            shares: list[str] = []
            for day in range(DAY_COUNT):
                if day:
                    time.sleep(NIGHT)
                    release.write_text(str(day))
                    replace_nodes(site)
                for pair in itertools.combinations(site.regions, 2):
                    site.network.tell("link", *pair, keys="round-trip=10")
                shares = pass_day(site, kind, day)
            return shares


def replace_nodes(site: Site) -> None:
    for region in site.regions:
        stop([site.nodes.pop(region)])
        site.start(region)

        def is_healthy(region: str = region) -> bool:
            return site.ask(region, "/litefs/health").status == 200

        site.wait_for(f"{region} to be healthy", is_healthy)
    site.restore()


def run(options: Options) -> None:
    """Each day ends with a deploy."""
    with ThreadPoolExecutor(len(KINDS)) as pool:
        rows = {name: pool.submit(measure, options, kind) for name, kind in KINDS.items()}
        report.table("Far views without a trip", "site", "all views, %", "after a visit's first, %")
        for name, shares in rows.items():
            report.row(name, *shares.result())
