"""Checks the page under `litefs dev`, with the regions of `make demo` and their real delays."""

import re
import sys
from dataclasses import dataclass
from pathlib import Path

from playwright.sync_api import Browser, Page, expect

from litefs_tools.harness.checks import Outcomes
from litefs_tools.harness.commands import run as run_command
from litefs_tools.harness.dev import Dev, running_dev
from litefs_tools.harness.nodes import HTTP
from litefs_tools.harness.processes import scratch

from .fixture import OF_FILES, Pages, part, rows, view

LAYOUT = ["--regions", "cdg,lhr,ams", "--followers", "iad,sin,syd"]
SETUP = "import sqlite3, sys; sqlite3.connect(sys.argv[1]).execute('create table t(x)')"


@dataclass
class Demo:
    dev: Dev
    pages: Pages
    litefs: Path

    def open(self, width: int = 1280, height: int = 800) -> Page:
        address = re.findall(r"The dashboard is at (\S+)", self.dev.said())[0]
        return self.pages.open(address, viewport={"width": width, "height": height})


def a_follower_has_its_region_distance_lag_release_and_traffic(demo: Demo) -> None:
    page, sydney = demo.open(), demo.dev.regions()["syd"]
    row = part(page, "Visitors").get_by_role("row", name="syd")
    expect(row).to_contain_text("0/s")
    with HTTP.open(f"http://127.0.0.1:{sydney.port}/") as response:
        assert response.status == 200
    expect(row).to_contain_text(re.compile(r"/s0 %[\d.]+ m?s"))
    view(page, "nodes")
    by_name = {cells[0]: cells for cells in rows(page)}
    _, role, region, lag, trip, _, *version_and_release = by_name["syd"]
    assert (role, region, version_and_release) == ("follower", "syd", by_name["cdg"][6:]), by_name
    assert len(version_and_release) == 2 and re.fullmatch(r"[\d.]+ m?s", lag), by_name
    # A busy machine can only add to the delay.
    assert 0.9 < int(trip.removesuffix(" ms")) / (sydney.round_trip * 1000) < 2, trip


def the_status_shows_the_same_of_a_follower(demo: Demo) -> None:
    address = re.findall(r"http:\s+addr: (\S+)", demo.dev.config("lhr"))[0]
    text = run_command(demo.litefs, "status", "--url", f"http://{address}")
    assert re.search(r"(?m)^syd +follower +syd +\d+ ms +\S+ \w+ +\d{3} ms +current ", text), text


def the_tile_counts_the_databases_that_the_list_has(demo: Demo) -> None:
    page = demo.open()
    expect(part(page, "Databases").locator(".value")).to_contain_text("2 (")
    view(page, "databases")
    files, own = rows(page)
    assert files[0].endswith(OF_FILES) and own[:2] == ["app.db", "8 KiB"], (files, own)


def the_dialog_says_that_the_role_returns_home_and_how_it_stays(demo: Demo) -> None:
    page = demo.open(320, 568)
    page.get_by_role("button", name="Hand over…").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_role("combobox").select_option(label="lhr")
    expect(dialog).to_contain_text("The role returns to its home, cdg, after about 60 s.")
    expect(dialog.locator("code")).to_have_text("litefs cluster prefer lhr")


def the_first_screen_has_the_lag_of_each_region_and_on_a_phone_the_primary(demo: Demo) -> None:
    page = demo.open()
    lags = part(page, "Regions").get_by_text(re.compile(r"^lag \d"))
    expect(lags).to_have_count(5)
    for lag in lags.all():
        expect(lag).to_be_in_viewport(ratio=1)
    page.set_viewport_size({"width": 320, "height": 568})
    expect(part(page, "Primary").locator(".value")).to_be_in_viewport(ratio=1)
    words = """tabs => tabs.map(tab => {
        const range = document.createRange();
        range.selectNodeContents(tab);
        return range.getBoundingClientRect().toJSON();
    })"""
    boxes = page.get_by_role("navigation").get_by_role("link").evaluate_all(words)
    for before, box in zip(boxes, boxes[1:], strict=False):
        is_apart = box["top"] > before["bottom"] or box["left"] - before["right"] >= 12
        assert is_apart and box["right"] <= 320, boxes


def run(litefs: Path, browser: Browser, outcomes: Outcomes) -> None:
    with scratch() as top:
        (project := top / "project").mkdir()
        (project / "setup.py").write_text(SETUP)
        flags = [*LAYOUT, "--port", 0, "--runs-on", "all", "--dir", top / "dev"]
        flags += ["--setup", f'{sys.executable} setup.py "$DATABASE_PATH"']
        program = [sys.executable, "-m", "http.server", "--bind", "127.0.0.1", "{port}"]
        command = [litefs, "dev", *flags, "--", *program]
        with running_dev(command, top / "log", top / "dev", project) as dev:
            demo = Demo(dev, Pages(browser), litefs)
            for check in (
                a_follower_has_its_region_distance_lag_release_and_traffic,
                the_status_shows_the_same_of_a_follower,
                the_tile_counts_the_databases_that_the_list_has,
                the_dialog_says_that_the_role_returns_home_and_how_it_stays,
                the_first_screen_has_the_lag_of_each_region_and_on_a_phone_the_primary,
            ):
                with outcomes.check(check.__name__), demo.pages:
                    check(demo)
