"""Starts a cluster and a browser, and reads what the page shows."""

import contextlib
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Self

from playwright.sync_api import Browser, Page, expect, sync_playwright

from litefs_tools.harness.backup_clusters import cluster_of
from litefs_tools.harness.browser import CHROMIUM, FLAGS
from litefs_tools.harness.commands import output
from litefs_tools.harness.databases import Database
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.nodes import Cluster, Node, Settings, make_secret
from litefs_tools.harness.processes import Process, scratch
from litefs_tools.harness.waiting import PATIENCE, wait_for

MARKUP = "<img src=x onerror=alert(1)>"
DB = f"{MARKUP}.db"
OF_FILES = "replicated files"  # the badge after the name of their database
PROGRAM = f"""printf '\\033[32m%s\\033[0m\\n' '{MARKUP}'; echo "on stderr" >&2; exec sleep 3600"""


class Pages:
    """The pages of one check. As a context manager, it ends the check."""

    def __init__(self, browser: Browser) -> None:
        self.browser = browser
        self.errors: list[str] = []  # of scripts, and of the pages' policy

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.end_check()

    def open(self, address: str, **options: Any) -> Page:
        page = self.browser.new_context(**options).new_page()
        page.on("pageerror", lambda error: self.errors.append(str(error)))
        page.on("console", lambda line: self.note(line.text))
        page.goto(address)
        return page

    def note(self, text: str) -> None:
        if "Content Security Policy" in text and "frame-ancestors" not in text:
            self.errors.append(text)

    def end_check(self) -> None:
        for context in self.browser.contexts:
            context.close()
        errors, self.errors = self.errors, []
        if errors:
            raise Failure(f"the page had errors: {errors}")


class Dashboard(Pages):
    """The pages of a cluster that `make_secret` has given a secret and tokens in `top`."""

    def __init__(
        self, cluster: Cluster, browser: Browser, top: Path, stack: contextlib.ExitStack
    ) -> None:
        super().__init__(browser)
        self.cluster, self.top, self.stack = cluster, top, stack

    def relay(self, node: Node, token: str | None = None) -> str:
        """Runs `litefs dashboard`, and returns its address."""
        return self.run_relay([node.litefs, "dashboard", "--url", node.url], token)

    def run_relay(self, command: Sequence[object], token: str | None) -> str:
        env = {"LITEFS_TOKEN": token or "", "LITEFS_CA_FILE": str(self.top / "ca.pem")}
        return self.stack.enter_context(Process(command, self.top / "relay.log", env)).read_line()

    def token(self, role: str) -> str:
        return (self.top / f"{role}.token").read_text().strip()


@contextlib.contextmanager
def chromium() -> Iterator[Browser]:
    expect.set_options(timeout=PATIENCE * 1000)
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=CHROMIUM, args=FLAGS)


@contextlib.contextmanager
def start(litefs: Path, browser: Browser) -> Iterator[Dashboard]:
    """Starts three voters in two regions, with a backup, and a program that never listens."""
    with contextlib.ExitStack() as stack:
        top = stack.enter_context(scratch())
        (top / "program").write_text(PROGRAM)
        settings: dict[str, Any] = {
            "durability": "quorum",
            "backup": {"url": f"file://{top}/backup"},
            "security": make_secret(litefs, top),
        }

        def own(node: Node) -> Settings:
            lease = {"region": "iad" if node.name == "c" else "fra"}
            return {**node.proxied("sh", top / "program", db="*"), "lease": lease}

        cluster = stack.enter_context(cluster_of(litefs, top, 3, settings, own=own))
        Database(cluster.find_primary(), DB).create()
        cluster.catch_up(DB)
        cluster.find_primary().cli("backup", "now")
        yield Dashboard(cluster, browser, top, stack)


def part(page: Page, name: str) -> Any:
    return page.get_by_role("region", name=name, exact=True)


def rows(page: Page) -> list[list[str]]:
    cells = "rows => rows.map(row => [...row.cells].map(cell => cell.innerText.trim()))"
    return page.locator("tbody tr").evaluate_all(cells)


def view(page: Page, name: str) -> None:
    tab = page.get_by_role("navigation").get_by_role("link", name=name)
    tab.click()
    expect(tab).to_have_attribute("aria-current", "page")


def open_node(page: Page, node: Node) -> None:
    view(page, "nodes")
    page.get_by_role("link", name=node.name, exact=True).click()


def back_up(dashboard: Dashboard, page: Page) -> None:
    Database(dashboard.cluster.find_primary(), DB).insert()
    page.get_by_role("button", name="Back up now…").click()
    page.get_by_role("dialog").get_by_role("button", name="Back up now").click()
    expect(page.get_by_role("dialog")).to_contain_text("has every commit of 1 database")
    assert dashboard.cluster.find_primary().cli("backup", "status")["waitingCount"] == 0


def shown(page: Page) -> dict[str, object]:
    """Reads from all views what `litefs status` says too."""
    view(page, "overview")
    expect(part(page, "Verdict")).to_be_visible()
    seen: dict[str, object] = {
        "verdict": page.locator("h1").text_content(),
        "problems": page.locator(".problems .text").all_text_contents(),
    }
    for name in ("Primary", "May fail", "Backup"):
        seen[name] = part(page, name).locator(".value").text_content()
    seen["epoch"] = part(page, "Primary").locator(".muted").text_content()
    view(page, "nodes")
    seen["nodes"] = [[row[0].split("\n")[0], row[1], row[2], row[6]] for row in rows(page)]
    view(page, "databases")
    seen["databases"] = [[row[0].removesuffix(OF_FILES), row[2], row[4]] for row in rows(page)]
    view(page, "doctor")
    seen["findings"] = page.locator(".items strong").all_text_contents()
    return seen


def printed(node: Node) -> dict[str, object]:
    """Reads the same from `litefs status`: from its text where that has it, else from its JSON."""
    text, status = output(node.attempt("status", "--wide")), node.cli("status")
    line = dict(re.findall(r"(?m)^([a-z]+(?: fail)?)  +(.*)$", text))
    table = re.findall(r"(?m)^(\w+) +([a-z ]+?) +http://\S+ +(\S+) +\d+ +(\S+)", text)

    def position(db: Any) -> str:
        return next((it["pos"] for it in db["copies"] if it["node"] == status["primary"]), "–")

    return {
        "verdict": line["verdict"],
        "problems": [it["text"].replace("`", "") for it in status["verdict"]["problems"]],
        "Primary": line["primary"].partition(" (")[0],
        "May fail": line.get("may fail", "–"),
        "Backup": line.get("backup", "–").partition(" (")[0],
        "epoch": f"epoch {line['epoch']}, durability {line['durability']}",
        "nodes": [[cell.replace("-", "–") if cell == "-" else cell for cell in r] for r in table],
        "databases": [[db["name"], db["durability"], position(db)] for db in status["databases"]],
        "findings": [finding["id"] for finding in status["findings"]],
    }


def expect_equal(page: Page, node: Node, verdict: str) -> None:
    """The two are read at different moments, so they may differ while the cluster changes."""
    both: list[dict[str, object]] = []

    def are_equal() -> bool:
        both[:] = shown(page), printed(node)
        return both[0] == both[1] and str(both[0]["verdict"]).startswith(verdict)

    try:
        wait_for(f"the page and the status to say {verdict}", are_equal)
    except Failure as error:
        raise Failure(f"{error}\n page: {both[0]}\n status: {both[1]}") from None
