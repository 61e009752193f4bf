"""The rate of one page at a replica, with `write-forwarding: sqlite` and with `off`.

Two clusters run side by side, and one client asks them in turns. A change of the machine's speed
so reaches both sides of a ratio.
"""

import re
import statistics
import time
from contextlib import ExitStack

from litefs_tools.harness.errors import Failure

from .application import Application, Item
from .browser import Browser
from .cluster import FAR, Setup, only_loopback, running
from .visit import Visit

KEY = "write-forwarding: sqlite"
ROUND_COUNT, SECONDS = 20, 1.0
MAX_FORWARDED_COUNT = 40


def pages_per_second(browser: Browser, item: Item) -> float:
    """Measures for a second in which the replica itself has answered every request."""
    count, begin, forwarded_count = 0, time.monotonic(), 0
    while (seconds := time.monotonic() - begin) < SECONDS:
        page = browser.get(item.path)
        page.find(re.escape(item.text))
        count += 1
        # A page runs on the primary until it has shown that it only reads.
        if page.headers["Litefs-Node"] != FAR:
            count, begin, forwarded_count = 0, time.monotonic(), forwarded_count + 1
        if forwarded_count > MAX_FORWARDED_COUNT:
            raise Failure(f"{FAR} forwards {item.path}, so its rate says nothing about a replica")
    return count / seconds


def measure(setup: Setup, name: str, application: Application) -> None:
    with only_loopback(), ExitStack() as stack:
        sides = []
        for label, key in (("with", KEY), ("without", 'write-forwarding: "off"')):
            config = f"durability: gated\n{key}\n"
            cluster = stack.enter_context(running(setup, name, application, label, config))
            if (KEY in cluster.config(FAR)) != (key == KEY):
                raise Failure(f"litefs dev has not started {FAR} {label} `{KEY}`")
            visit = Visit(application, cluster)
            browser = visit.warm_up()
            browser.port = cluster.regions()[FAR].port
            visit.write(browser)
            item = visit.items[browser.user][-1]
            visit.read(browser)
            sides.append((browser, item))
        rates: tuple[list[float], list[float]] = ([], [])
        for round_no in range(ROUND_COUNT):
            for side in (0, 1) if round_no % 2 else (1, 0):
                rates[side].append(pages_per_second(*sides[side]))
    low, median, high = statistics.quantiles(a / b for a, b in zip(*rates, strict=True))
    print(
        f"{name}, GET {item.path} in {FAR}: {statistics.median(rates[0]):.1f} pages a second with"
        f" `{KEY}`, {statistics.median(rates[1]):.1f} with `off`.\n"
        f"Ratio: median {median:.2f} of {ROUND_COUNT} rounds, quartiles {low:.2f} and {high:.2f}."
    )
