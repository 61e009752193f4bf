"""Checks examples/apps/board in six regions, with a real Chromium in Singapore and one in London.

It needs what `make e2e PART=dashboard` needs, and the packages of the examples (`make tools`).
It prints how long an edit takes. The last line is "N passed, N failed, N skipped".

The README's picture is from `--dashboard FILE --durability gated`, with the layout
`--regions fra,lhr,ams,iad,sin,syd --set backup.url=file:///DIR`.
"""

import argparse
import base64
import contextlib
import json
import random
import re
import statistics
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from litefs_tools.harness.browser import CHROMIUM, FLAGS, why_no_browser
from litefs_tools.harness.checks import Outcomes, exit_on_sigterm, skip_all, why_no_mount
from litefs_tools.harness.dev import Dev, running_dev
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.paths import TOP
from litefs_tools.harness.processes import scratch

PYTHON = TOP / "target/tools/apps/python/bin/python"
REGIONS = "--regions cdg,lhr,ams --followers iad,sin,syd"
MARKUP = "<img src=x onerror=alert(1)>"
EDIT_COUNT = 30
CHART_SECONDS = 90


@dataclass
class Board:
    dev: Dev
    addresses: dict[str, str]
    singapore: Any
    london: Any


def shows(page: Any, texts: list[str]) -> None:
    is_so = """texts => JSON.stringify([...document.querySelectorAll("textarea")]
        .map(it => it.value).sort()) === JSON.stringify(texts.sort())"""
    page.wait_for_function(is_so, arg=texts)


def texts(page: Any) -> list[str]:
    return page.locator("textarea").evaluate_all("all => all.map(it => it.value)")


def add_card(page: Any, text: str) -> None:
    count = page.locator("article").count()
    page.get_by_role("button", name="Add a card").click()
    page.locator("textarea").nth(count).fill(text)


def visitors_come_and_go(board: Board) -> None:
    visitors = board.london.get_by_role("listitem")
    visitors.get_by_text("Singapore").wait_for()
    other = board.singapore.context.new_page()
    other.goto(board.addresses["syd"])
    visitors.get_by_text("Sydney").wait_for()
    other.goto("about:blank")
    visitors.get_by_text("Sydney").wait_for(state="detached")
    other.close()


def a_card_is_added_moved_and_removed_and_its_text_stays_text(board: Board) -> None:
    add_card(board.singapore, MARKUP)
    shows(board.london, [MARKUP])
    grip = board.london.locator("article small")
    grip.drag_to(board.london.locator("html"), target_position={"x": 400, "y": 90}, force=True)
    board.singapore.wait_for_function("document.querySelector('article').offsetLeft > 200")
    board.london.get_by_role("button", name="Remove").click()
    shows(board.singapore, [])


def each_edit_in_singapore_shows_in_london(board: Board) -> None:
    add_card(board.singapore, "")
    shows(board.london, [""])
    delays = []
    for no in range(EDIT_COUNT):
        with board.singapore.expect_response(re.compile("/cards/")):
            board.singapore.locator("textarea").fill(f"edit {no}")
        shows(board.london, [f"edit {no}"])
        said = board.london.get_by_role("status").inner_text()
        if not (found := re.search(r"from Singapore in (\d+) ms", said)):
            raise Failure(f"London says: {said}")
        delays.append(int(found[1]))
    regions = board.dev.regions()  # the primary may have moved since the start
    way_ms = 1000 * (regions["sin"].round_trip + regions["lhr"].round_trip) / 2
    print(
        f"{EDIT_COUNT} edits: median {statistics.median(delays):.0f} ms, least {min(delays)}, "
        f"most {max(delays)}; the distance over the primary is {way_ms:.0f} ms"
    )


def nothing_that_was_seen_is_lost_when_the_primary_is_killed(board: Board) -> None:
    seen = texts(board.london)
    for no in range(6):
        if no == 3:
            board.dev.press("k")
        add_card(board.singapore, f"card {no}")
        seen.append(f"card {no}")
        shows(board.london, seen)
    board.dev.wait_for_line("Killed ")
    add_card(board.singapore, "afterwards")
    shows(board.london, [*seen, "afterwards"])
    board.london.goto(board.addresses["syd"])
    shows(board.london, [*seen, "afterwards"])


def take_picture(board: Board, path: Path) -> None:
    """Draws both browsers side by side."""
    pages, said = [], []
    for region, text in [
        ("iad", "Ship it on Friday"),
        ("syd", "Who writes the release notes?"),
        ("cdg", "I do"),
    ]:
        # A window of its own: Chromium stops drawing a tab that is behind another.
        pages.append(page := board.singapore.context.browser.new_page())
        page.goto(board.addresses[region])
        page.get_by_text("you", exact=True).wait_for()
        add_card(page, text)
        said.append(text)
        shows(board.singapore, said)
    add_card(board.singapore, "Hello")
    shows(board.london, [*said, "Hello"])
    board.singapore.locator("textarea").last.fill("Hello from Singapore")
    for page in (board.london, board.singapore):
        shows(page, [*said, "Hello from Singapore"])
    shots = (
        base64.b64encode(page.screenshot()).decode() for page in (board.singapore, board.london)
    )
    images = "".join(f'<img src="data:image/png;base64,{shot}">' for shot in shots)
    pages[0].set_viewport_size({"width": 1212, "height": 400})
    pages[0].goto("about:blank")
    pages[0].set_content(f'<body style="margin:0;display:flex;gap:12px">{images}')
    pages[0].screenshot(path=path)


def visit(region: str, address: str, until: float) -> None:
    """Loads the page, and now and then writes a card."""
    client = urllib.request.build_opener(
        urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor()
    )
    card = json.dumps({"text": "Hello", "x": 0, "y": 0, "region": region, "sent_ms": 0}).encode()
    while time.monotonic() < until:
        put = urllib.request.Request(f"{address}/cards/{random.randrange(999)}", card, method="PUT")
        with client.open(put if random.random() < 0.1 else address, timeout=30) as response:
            response.read()
        time.sleep(random.uniform(0, 0.5))


def take_picture_of_dashboard(board: Board, path: Path) -> None:
    """Shows the dashboard while each region has a visitor."""
    page = board.london.context.browser.new_page(viewport={"width": 1280, "height": 1242})
    page.goto(re.findall(r"(?i)dashboard\b.*?(http://\S+)", board.dev.said())[0])
    until = time.monotonic() + CHART_SECONDS + 5
    with ThreadPoolExecutor(len(board.addresses)) as pool:
        visits = [pool.submit(visit, *entry, until) for entry in board.addresses.items()]
        page.wait_for_timeout(CHART_SECONDS * 1000)
        page.screenshot(path=path)
    for ended in visits:
        ended.result()


@contextlib.contextmanager
def start(litefs: Path, regions: str, durability: str) -> Iterator[Board]:
    from playwright.sync_api import sync_playwright

    with contextlib.ExitStack() as stack:
        top = stack.enter_context(scratch())
        flags = [*regions.split(), "--port", 0, "--durability", durability, "--dir", top / "dev"]
        flags += ["--runs-on=all", "--set", 'proxy.local=["/live"]']
        command = [litefs, "dev", *flags, "--", PYTHON, TOP / "examples/apps/board/board.py"]
        dev = stack.enter_context(running_dev(command, top / "log", top / "dev"))
        addresses = {name: f"http://127.0.0.1:{it.port}" for name, it in dev.regions().items()}
        chromium, pages = stack.enter_context(sync_playwright()).chromium, []
        for region in ("sin", "lhr"):
            browser = chromium.launch(executable_path=CHROMIUM, args=FLAGS)
            context = browser.new_context(viewport={"width": 600, "height": 400})
            context.set_default_timeout(60_000)
            pages.append(page := context.new_page())
            page.goto(addresses[region])
            page.get_by_text("you", exact=True).wait_for()
        yield Board(dev, addresses, *pages)


def why_skipped() -> str | None:
    if not PYTHON.exists():
        return "aiohttp is missing; `make e2e PART=board` installs it"
    return why_no_browser()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("litefs", type=Path, metavar="LITEFS_BINARY")
    parser.add_argument("--durability", default="quorum", help="async leaves out the kill")
    parser.add_argument("--layout", default=REGIONS, help="the regions, as flags of `litefs dev`")
    parser.add_argument("--picture", type=Path, help="only take a picture of the board")
    parser.add_argument("--dashboard", type=Path, help="only take a picture of its dashboard")
    args = parser.parse_args()
    if reason := why_no_mount() or why_skipped():
        return skip_all(reason)
    exit_on_sigterm()
    checks = [
        visitors_come_and_go,
        a_card_is_added_moved_and_removed_and_its_text_stays_text,
        each_edit_in_singapore_shows_in_london,
    ]
    if args.durability != "async":
        checks.append(nothing_that_was_seen_is_lost_when_the_primary_is_killed)
    outcomes = Outcomes()
    with start(args.litefs.resolve(), args.layout, args.durability) as board:
        if args.picture:
            take_picture(board, args.picture)
            return 0
        if args.dashboard:
            take_picture_of_dashboard(board, args.dashboard)
            return 0
        outcomes.check_each(checks, board)
    return outcomes.finish()
