"""Checks examples/apps/board in six regions, with a real Chromium in Singapore and one in London.

It needs what `make e2e PART=dashboard` needs, and the packages of the examples (`make tools`).
It prints how long an edit takes. The last line is "N passed, N failed, N skipped".
"""

import argparse
import base64
import contextlib
import re
import statistics
from collections.abc import Iterator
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


@dataclass
class Scene:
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


def visitors_come_and_go(scene: Scene) -> None:
    visitors = scene.london.get_by_role("listitem")
    visitors.get_by_text("Singapore").wait_for()
    other = scene.singapore.context.new_page()
    other.goto(scene.addresses["syd"])
    visitors.get_by_text("Sydney").wait_for()
    other.goto("about:blank")
    visitors.get_by_text("Sydney").wait_for(state="detached")
    other.close()


def a_card_is_added_moved_and_removed_and_its_text_stays_text(scene: Scene) -> None:
    add_card(scene.singapore, MARKUP)
    shows(scene.london, [MARKUP])
    grip = scene.london.locator("article small")
    grip.drag_to(scene.london.locator("html"), target_position={"x": 400, "y": 90}, force=True)
    scene.singapore.wait_for_function("document.querySelector('article').offsetLeft > 200")
    scene.london.get_by_role("button", name="Remove").click()
    shows(scene.singapore, [])


def each_edit_in_singapore_shows_in_london(scene: Scene) -> None:
    add_card(scene.singapore, "")
    shows(scene.london, [""])
    delays = []
    for no in range(EDIT_COUNT):
        with scene.singapore.expect_response(re.compile("/cards/")):
            scene.singapore.locator("textarea").fill(f"edit {no}")
        shows(scene.london, [f"edit {no}"])
        said = scene.london.get_by_role("status").inner_text()
        if not (found := re.search(r"from Singapore in (\d+) ms", said)):
            raise Failure(f"London says: {said}")
        delays.append(int(found[1]))
    regions = scene.dev.regions()  # the primary may have moved since the start
    way_ms = 1000 * (regions["sin"].round_trip + regions["lhr"].round_trip) / 2
    print(
        f"{EDIT_COUNT} edits: median {statistics.median(delays):.0f} ms, least {min(delays)}, "
        f"most {max(delays)}; the distance over the primary is {way_ms:.0f} ms"
    )


def nothing_that_was_seen_is_lost_when_the_primary_is_killed(scene: Scene) -> None:
    seen = texts(scene.london)
    for no in range(6):
        if no == 3:
            scene.dev.press("k")
        add_card(scene.singapore, f"card {no}")
        seen.append(f"card {no}")
        shows(scene.london, seen)
    scene.dev.wait_for_line("Killed ")
    add_card(scene.singapore, "afterwards")
    shows(scene.london, [*seen, "afterwards"])
    scene.london.goto(scene.addresses["syd"])
    shows(scene.london, [*seen, "afterwards"])


def take_picture(scene: Scene, path: Path) -> None:
    """Draws both browsers side by side."""
    pages, said = [], []
    for region, text in [
        ("iad", "Ship it on Friday"),
        ("syd", "Who writes the release notes?"),
        ("cdg", "I do"),
    ]:
        # A window of its own: Chromium stops drawing a tab that is behind another.
        pages.append(page := scene.singapore.context.browser.new_page())
        page.goto(scene.addresses[region])
        page.get_by_text("you", exact=True).wait_for()
        add_card(page, text)
        said.append(text)
        shows(scene.singapore, said)
    add_card(scene.singapore, "Hello")
    shows(scene.london, [*said, "Hello"])
    scene.singapore.locator("textarea").last.fill("Hello from Singapore")
    for page in (scene.london, scene.singapore):
        shows(page, [*said, "Hello from Singapore"])
    shots = (
        base64.b64encode(page.screenshot()).decode() for page in (scene.singapore, scene.london)
    )
    images = "".join(f'<img src="data:image/png;base64,{shot}">' for shot in shots)
    pages[0].set_viewport_size({"width": 1212, "height": 400})
    pages[0].goto("about:blank")
    pages[0].set_content(f'<body style="margin:0;display:flex;gap:12px">{images}')
    pages[0].screenshot(path=path)


@contextlib.contextmanager
def start(litefs: Path, regions: str, durability: str) -> Iterator[Scene]:
    from playwright.sync_api import sync_playwright

    with contextlib.ExitStack() as stack:
        top = stack.enter_context(scratch())
        flags = [*regions.split(), "--port", 0, "--durability", durability, "--dir", top / "dev"]
        flags += ["--set", 'proxy.local=["/live"]']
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
        yield Scene(dev, addresses, *pages)


def why_skipped() -> str | None:
    if not PYTHON.exists():
        return "aiohttp is missing; `make e2e PART=board` installs it"
    return why_no_browser()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("litefs", type=Path, metavar="LITEFS_BINARY")
    parser.add_argument("--durability", default="quorum", help="async leaves out the kill")
    parser.add_argument("--layout", default=REGIONS, help="the regions, as flags of `litefs dev`")
    parser.add_argument("--picture", type=Path, help="only take the README's picture")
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
    with start(args.litefs.resolve(), args.layout, args.durability) as scene:
        if args.picture:
            take_picture(scene, args.picture)
            return 0
        outcomes.check_each(checks, scene)
    return outcomes.finish()
