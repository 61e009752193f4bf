"""Checks examples/apps/board in six regions, with a real Chromium in Singapore and one in London.

`make e2e PART=board` installs what it needs.
It prints how long an edit takes. The last line is "N passed, N failed, N skipped".

The README's picture is from `--dashboard FILE --durability gated`, with the layout
`--regions fra,lhr,ams,iad,sin,syd --set backup.url=file:///DIR`.
"""

import argparse
import base64
import contextlib
import itertools
import json
import random
import re
import socket
import sqlite3
import statistics
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from litefs_tools.harness.browser import CHROMIUM, FLAGS, why_no_browser
from litefs_tools.harness.checks import Outcomes, exit_on_sigterm, skip_all, why_no_mount
from litefs_tools.harness.dev import Dev, running_dev
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.paths import TOP
from litefs_tools.harness.processes import scratch
from litefs_tools.harness.waiting import wait_for

PYTHON = TOP / "target/tools/apps/python/bin/python"
LIBRARIES = TOP / "target/tools/apps/board/node_modules"
REGIONS = "--regions cdg,lhr,ams --followers iad,sin,syd"
MARKUP = "<img src=x onerror=alert(1)>"
VIEWPORT = {"width": 600, "height": 400}
ROWS = "SELECT id, text, x, y, removed FROM cards ORDER BY id"
BOXES = "all => all.map(card => card.getBoundingClientRect().toJSON())"
# A Yjs document with no text, and a place at 0, 0.
EMPTY_CARD = "AQEBACgBBmZpZWxkcwVwbGFjZQF2AwF4fQABeX0ACHNpbmNlX21zfQAA"
EDIT_COUNT = 30
ROUND_COUNT = 5
CHART_SECONDS = 90


@dataclass
class Board:
    dev: Dev
    addresses: dict[str, str]
    singapore: Any
    london: Any

    @contextlib.contextmanager
    def visitor(self, region: str) -> Iterator[Any]:
        with self.singapore.context.browser.new_context(viewport=VIEWPORT) as context:
            yield enter(context, self.addresses[region])

    def clear(self) -> None:
        """Deletes all cards with SQL, so that a check begins with an empty board."""
        for page in (self.singapore, self.london):
            is_saved(page)
        self.query(self.primary(), "DELETE FROM cards")
        for page in (self.singapore, self.london):
            page.wait_for_function("!document.querySelector('article')")

    def primary(self) -> str:
        return next(name for name, region in self.dev.regions().items() if region.is_primary)

    def query(self, region: str, sql: str) -> list[Any]:
        path = self.dev.directory / region / "app.db"
        with contextlib.closing(sqlite3.connect(path, timeout=30, isolation_level=None)) as db:
            return db.execute(sql).fetchall()

    @contextlib.contextmanager
    def primary_killed(self, primary: str) -> Iterator[None]:
        """Runs the block from the primary's death on, and then restarts that node."""

        def is_dead() -> bool:
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", urlsplit(self.addresses[primary]).port)) != 0

        count = self.dev.said().count("\nKilled ") + 1
        self.dev.press("k")
        try:
            wait_for(f"the death of {primary}", is_dead)
            yield
        finally:
            self.dev.wait_for_line("Killed ", count)
            self.dev.press("r")
            self.dev.wait_for_line("Repaired ", count)


def enter(context: Any, address: str) -> Any:
    context.set_default_timeout(60_000)
    page = context.new_page()
    page.goto(address)
    page.get_by_text("you", exact=True).wait_for()
    return page


def cards(page: Any) -> list[tuple[int, str, int, int, bool]]:
    """Returns what the page has of each card, in the form of `ROWS`."""
    rows = page.locator("article").evaluate_all("""all => all.map(card => [
        Number(card.id.slice(5)), card.querySelector("textarea").value,
        parseInt(card.style.left), parseInt(card.style.top), card.matches(".removed")])""")
    return sorted(tuple(row) for row in rows)


def shows(page: Any, texts: list[str]) -> None:
    is_so = """texts => JSON.stringify([...document.querySelectorAll("textarea")]
        .filter(it => it.checkVisibility()).map(it => it.value).sort())
        === JSON.stringify(texts.sort())"""
    page.wait_for_function(is_so, arg=texts)


def is_saved(page: Any) -> None:
    page.get_by_text("Unsaved edits").wait_for(state="hidden")


def agreed(board: Board, *pages: Any) -> list[tuple[int, str, int, int, bool]]:
    """Waits until the pages have saved everything and equal the table, and returns its rows."""
    primary = board.primary()

    def equal_rows() -> list[Any]:
        for page in pages:
            is_saved(page)
        rows, boards = board.query(primary, ROWS), [cards(page) for page in pages]
        if any(each != rows for each in boards):
            raise Failure(f"the table has {rows}, and the pages have {boards}")
        return rows

    return wait_for("equal boards", equal_rows, despite=Failure)


def equal(found: object, expected: object) -> None:
    if found != expected:
        raise Failure(f"expected {expected!r}, found {found!r}")


@contextlib.contextmanager
def unable_to_save(*pages: Any) -> Iterator[None]:
    """Fails the pages' writes, so that the edits in the block are certainly concurrent."""
    for page in pages:
        page.route("**/cards/*", lambda route: route.abort())
    try:
        yield
    finally:
        for page in pages:
            page.unroute_all(behavior="ignoreErrors")


def add_card(page: Any, text: str) -> str:
    """Returns the selector of the new card."""
    # One step, because another visitor's card could arrive between a click and a look.
    id = page.get_by_role("button", name="Add a card", disabled=False).evaluate(
        "button => (button.click(), document.querySelector('article:last-child').id)"
    )
    page.locator(f"#{id} textarea").fill(text)
    return f"#{id}"


def type_in(page: Any, card: str, text: str, before: str = "") -> None:
    """Puts the caret before some text, or at the end, and presses keys."""
    place_caret = """(area, before) => {
        area.focus();
        area.selectionStart = area.selectionEnd = area.value.lastIndexOf(before);
    }"""
    page.locator(f"{card} textarea").evaluate(place_caret, before)
    page.keyboard.type(text)


def drag(page: Any, card: str, right: int, down: int) -> None:
    grip = page.locator(f"{card} small").bounding_box()
    x, y = grip["x"] + 10, grip["y"] + 10
    page.mouse.move(x, y)
    page.mouse.down()
    page.mouse.move(x + right, y + down, steps=3)
    page.mouse.up()


def remove(page: Any, card: str) -> None:
    page.locator(card).get_by_role("button", name="Remove").click()


def visitors_come_and_go(board: Board) -> None:
    visitors = board.london.get_by_role("listitem")
    visitors.get_by_text("Singapore").wait_for()
    other = board.singapore.context.new_page()
    other.goto(board.addresses["syd"])
    visitors.get_by_text("Sydney").wait_for()
    other.goto("about:blank")
    visitors.get_by_text("Sydney").wait_for(state="detached")
    other.close()


def the_page_loads_nothing_from_another_host(board: Board) -> None:
    urls = board.london.evaluate("performance.getEntriesByType('resource').map(it => it.name)")
    equal({urlsplit(url).netloc for url in urls}, {urlsplit(board.addresses["lhr"]).netloc})
    equal(sum(url.endswith("/yjs.mjs") for url in urls), 1)


def a_card_is_added_moved_and_removed_and_its_text_stays_text(board: Board) -> None:
    board.clear()
    card = add_card(board.singapore, MARKUP)
    board.singapore.locator("textarea").blur()
    shows(board.london, [MARKUP])
    drag(board.london, card, 300, 20)
    remove(board.london, card)
    shows(board.singapore, [])
    equal(agreed(board, board.singapore, board.london)[0][1:], (MARKUP, 316, 36, True))


def text_stays_when_another_visitor_drags_the_card(board: Board) -> None:
    board.clear()
    card = add_card(board.singapore, "old")
    shows(board.london, ["old"])
    with unable_to_save(board.london):  # the move arrives last, and knows only the old text
        with unable_to_save(board.singapore):
            type_in(board.singapore, card, " and new")
            drag(board.london, card, 200, 50)
        is_saved(board.singapore)
    equal(agreed(board, board.singapore, board.london)[0][1:], ("old and new", 216, 66, False))


def two_who_type_in_one_card_keep_both_texts_and_their_carets(board: Board) -> None:
    board.clear()
    pages = (board.singapore, board.london)
    card = add_card(board.singapore, "<😀 typo>")
    shows(board.london, ["<😀 typo>"])
    with unable_to_save(*pages):
        type_in(board.singapore, card, "新加坡 ", before="<")
        type_in(board.london, card, "", before=">")
        for key in [*["Backspace"] * 4, *"Lon"]:
            board.london.keyboard.press(key)
    equal(agreed(board, *pages)[0][1], "新加坡 <😀 Lon>")
    for page, text in zip(pages, ("🎉 ", "don"), strict=True):
        page.keyboard.type(text)
    equal(agreed(board, *pages)[0][1], "新加坡 🎉 <😀 London>")


def a_removed_card_stays_removed_and_is_restored_with_all_its_text(board: Board) -> None:
    board.clear()
    pages = (board.singapore, board.london)
    card = add_card(board.singapore, "one")
    shows(board.london, ["one"])
    with unable_to_save(board.singapore):
        type_in(board.singapore, card, " two")
        remove(board.london, card)
        board.singapore.get_by_text("Removed. Restore it below.").wait_for()
        board.singapore.keyboard.type(" three")
    equal(agreed(board, *pages)[0][1:], ("one two three", 16, 16, True))
    shows(board.london, [])
    board.singapore.get_by_text("Removed cards").click()
    shows(board.singapore, [])
    board.singapore.get_by_role("button", name="Restore “one two three”").click()
    shows(board.london, ["one two three"])


def new_cards_lie_on_no_other_card(board: Board) -> None:
    board.clear()
    pages = (board.singapore, board.london)
    first, _, third = (add_card(board.singapore, text) for text in "abc")
    remove(board.singapore, first)
    drag(board.singapore, third, -40, 130)
    agreed(board, *pages)
    with unable_to_save(*pages):  # both choose the same free places
        for page in pages * 2:
            add_card(page, "new")

    def are_apart() -> bool:
        boxes = [page.locator("article:visible").evaluate_all(BOXES) for page in pages]
        return all(len(each) == 6 for each in boxes) and not any(
            abs(a["x"] - b["x"]) < a["width"] and abs(a["y"] - b["y"]) < a["height"]
            for each in boxes
            for a, b in itertools.combinations(each, 2)
        )

    wait_for("six cards that do not overlap", are_apart)
    old = {text: (x, y) for _, text, x, y, _ in agreed(board, *pages) if text in "bc"}
    equal(old, {"b": (202, 16), "c": (348, 146)})


def unsaved_text_shows_as_unsaved_and_survives_a_reload(board: Board) -> None:
    board.clear()
    old = add_card(board.singapore, "saved")
    agreed(board, board.singapore, board.london)
    with unable_to_save(board.singapore):
        type_in(board.singapore, old, " and not")
        new = add_card(board.singapore, "never saved")
        for _ in range(2):
            board.singapore.reload()
            shows(board.singapore, ["saved and not", "never saved"])
            board.singapore.get_by_text("Unsaved edits").wait_for()
            for card in (old, new):
                board.singapore.locator(card).get_by_text("Unsaved").wait_for()
        shows(board.london, ["saved"])
    shows(board.london, ["saved and not", "never saved"])
    is_saved(board.singapore)
    equal(board.singapore.evaluate("localStorage.length"), 0)


def a_malformed_edit_is_refused_and_changes_nothing(board: Board) -> None:
    board.clear()
    add_card(board.singapore, "whole")
    rows = agreed(board, board.singapore, board.london)
    edit = {"region": "lhr", "sent_ms": 0}
    bodies = [edit | {"state": state} for state in ("?", "", EMPTY_CARD[:20], 7)]
    for body in ["{", [], edit, *bodies]:
        response = board.london.request.put(f"{board.london.url}cards/{rows[0][0]}", data=body)
        equal((body, response.status), (body, 400))
    equal(agreed(board, board.singapore, board.london), rows)


def each_edit_in_singapore_shows_in_london(board: Board) -> None:
    board.clear()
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


def four_regions_type_drag_and_remove_through_a_kill_and_keep_every_edit(board: Board) -> None:
    board.clear()
    with contextlib.ExitStack() as stack:
        sydney, virginia = (stack.enter_context(board.visitor(name)) for name in ("syd", "iad"))
        typists = {"s": board.singapore, "y": sydney, "v": virginia}
        pages = [*typists.values(), board.london]
        doomed = [add_card(board.london, f"doomed {no}") for no in range(1, ROUND_COUNT + 1)]
        shared = add_card(board.london, "SYV")  # each typist writes before one of the letters
        [(x, y)] = [(x, y) for _, text, x, y, _ in agreed(board, *pages) if text == "SYV"]
        primary, unsaved_count = board.primary(), 0
        with contextlib.ExitStack() as fault:
            for no, card in enumerate(doomed, 1):
                if no == 3:
                    fault.enter_context(board.primary_killed(primary))
                for letter, page in typists.items():
                    type_in(page, shared, f"{letter}{no} ", before=letter.upper())
                drag(board.london, shared, 10, 5)
                # The keys go to the card even if London's removal has arrived already.
                type_in(sydney, card, "")
                remove(board.london, card)
                sydney.keyboard.type("!")
                unsaved_count += board.singapore.get_by_text("Unsaved edits").is_visible()
                if no == 3:
                    virginia.reload()
            if board.primary() == primary:
                raise Failure(f"{primary} is still the primary")
        pages.append(stack.enter_context(board.visitor(primary)))
        rows = agreed(board, *pages)
    numbers = range(1, ROUND_COUNT + 1)
    equal(sorted(row[1] for row in rows if row[4]), [f"doomed {no}!" for no in numbers])
    [(_, text, *place, _)] = [row for row in rows if not row[4]]
    equal(place, [x + 10 * ROUND_COUNT, y + 5 * ROUND_COUNT])
    equal(text, "s1 s2 s3 s4 s5 Sy1 y2 y3 y4 y5 Yv1 v2 v3 v4 v5 V")

    def has_rows(region: str) -> bool:
        return board.query(region, ROWS) == rows

    for region in board.addresses:
        wait_for(f"the rows in {region}", partial(has_rows, region))
    print(f"Singapore had unsaved edits after {unsaved_count} of {ROUND_COUNT} rounds")


def text_typed_in_a_dead_region_is_saved_at_the_next_visit(board: Board) -> None:
    board.clear()
    primary = board.primary()
    with board.visitor(primary) as page:
        card = add_card(page, "before")
        is_saved(page)
        with board.primary_killed(primary):
            type_in(page, card, " and during")
            page.get_by_text("Unsaved edits").wait_for()
            page.close()
        equal([row[1] for row in agreed(board, board.singapore)], ["before"])
        enter(page.context, board.addresses[primary])
        shows(board.singapore, ["before and during"])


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
        is_saved(page)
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
    card = json.dumps({"state": EMPTY_CARD, "region": region, "sent_ms": 0}).encode()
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
        flags += ["--runs-on=all", "--shared-files", "--set", 'proxy.local=["/live"]']
        command = [litefs, "dev", *flags, "--", PYTHON, TOP / "examples/apps/board/board.py"]
        env = {"NODE_PATH": str(LIBRARIES)}
        dev = stack.enter_context(running_dev(command, top / "log", top / "dev", env=env))
        addresses = {name: f"http://127.0.0.1:{it.port}" for name, it in dev.regions().items()}
        chromium, pages = stack.enter_context(sync_playwright()).chromium, []
        for region in ("sin", "lhr"):
            browser = chromium.launch(executable_path=CHROMIUM, args=FLAGS)
            pages.append(enter(browser.new_context(viewport=VIEWPORT), addresses[region]))
        yield Board(dev, addresses, *pages)


def why_skipped() -> str | None:
    if not (PYTHON.exists() and LIBRARIES.exists()):
        return "the board's packages are missing; `make e2e PART=board` installs them"
    return why_no_browser()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("litefs", type=Path, metavar="LITEFS_BINARY")
    parser.add_argument("--durability", default="quorum", help="async leaves out the kills")
    parser.add_argument("--layout", default=REGIONS, help="the regions, as flags of `litefs dev`")
    parser.add_argument("--picture", type=Path, help="only take a picture of the board")
    parser.add_argument("--dashboard", type=Path, help="only take a picture of its dashboard")
    args = parser.parse_args()
    if reason := why_no_mount() or why_skipped():
        return skip_all(reason)
    exit_on_sigterm()
    checks = [
        visitors_come_and_go,
        the_page_loads_nothing_from_another_host,
        a_card_is_added_moved_and_removed_and_its_text_stays_text,
        text_stays_when_another_visitor_drags_the_card,
        two_who_type_in_one_card_keep_both_texts_and_their_carets,
        a_removed_card_stays_removed_and_is_restored_with_all_its_text,
        new_cards_lie_on_no_other_card,
        unsaved_text_shows_as_unsaved_and_survives_a_reload,
        a_malformed_edit_is_refused_and_changes_nothing,
        each_edit_in_singapore_shows_in_london,
    ]
    if args.durability != "async":
        checks.append(four_regions_type_drag_and_remove_through_a_kill_and_keep_every_edit)
        checks.append(text_typed_in_a_dead_region_is_saved_at_the_next_visit)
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
