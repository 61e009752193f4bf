"""Checks the page with a token from another machine, and with a backup in S3.

The other machine is a network namespace, with a browser of its own. A veth pair is its only link.
"""

import contextlib
import shlex
import sqlite3
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from playwright.sync_api import Browser, Page, expect

from litefs_tools.harness import stores
from litefs_tools.harness.backup_clusters import cluster_of
from litefs_tools.harness.browser import CHROMIUM, FLAGS
from litefs_tools.harness.checks import Outcomes
from litefs_tools.harness.commands import attempt
from litefs_tools.harness.commands import run as run_command
from litefs_tools.harness.databases import Database
from litefs_tools.harness.namespaces import is_confined
from litefs_tools.harness.nodes import Node, Settings, make_secret
from litefs_tools.harness.processes import Process, scratch
from litefs_tools.harness.relay import Fault, Relay

from .fixture import DB, Dashboard, back_up, open_node, part, view

# Both ends are in namespaces of this script. RFC 5737 reserves the addresses.
OF_NODE, OF_CLIENT = "192.0.2.1", "192.0.2.2"


@dataclass
class Afar:
    dashboard: Dashboard
    there: list[str]  # runs a command on the other machine
    store: stores.S3
    to_store: Relay

    @property
    def node(self) -> Node:
        return self.dashboard.cluster.primary

    def command(self) -> list[object]:
        url = f"http://{OF_NODE}:{self.node.port}"
        return [*self.there, self.node.litefs, "dashboard", "--url", url]

    def open(self, role: str) -> Page:
        token = self.dashboard.token(role)
        return self.dashboard.open(self.dashboard.run_relay(self.command(), token))


@contextlib.contextmanager
def other_machine(top: Path) -> Iterator[list[str]]:
    """Yields the words that run a command there."""
    with Process(["unshare", "--net", "sh", "-c", "echo; exec cat"], top / "holder.log") as holder:
        holder.read_line()
        there = ["nsenter", f"--net=/proc/{holder.child.pid}/ns/net"]
        peer = ["peer", "name", "client", "netns", holder.child.pid]
        run_command("ip", "link", "add", "node", "type", "veth", *peer)
        for before, link, address in (([], "node", OF_NODE), (there, "client", OF_CLIENT)):
            run_command(*before, "ip", "address", "add", f"{address}/24", "dev", link)
            run_command(*before, "ip", "link", "set", link, "up")
        run_command(*there, "ip", "link", "set", "lo", "up")
        yield there


@contextlib.contextmanager
def start(litefs: Path, browser: Browser) -> Iterator[Afar]:
    with contextlib.ExitStack() as stack:
        top = stack.enter_context(scratch())
        there = stack.enter_context(other_machine(top))
        (wrapper := top / "chromium").touch(0o700)
        wrapper.write_text(f'#!/bin/sh\nexec {shlex.join([*there, str(CHROMIUM)])} "$@"\n')
        browser = browser.browser_type.launch(executable_path=wrapper, args=FLAGS)
        stack.callback(browser.close)
        store = stack.enter_context(stores.s3(top / "store"))
        to_store = stack.enter_context(Relay(store.port))
        backup = {"url": stores.url(to_store.port, "app"), "interval": "1h"}
        settings = {"backup": backup, "security": make_secret(litefs, top)}

        def own(node: Node) -> Settings:
            return {"http": {"addr": f"0.0.0.0:{node.port}"}}

        cluster = stack.enter_context(cluster_of(litefs, top, 1, settings, own=own))
        Database(cluster.primary, DB).create()
        cluster.primary.cli("backup", "now")
        yield Afar(Dashboard(cluster, browser, top, stack), there, store, to_store)


def another_machine_gets_no_page_without_a_token(afar: Afar) -> None:
    env = {"LITEFS_TOKEN": "", "LITEFS_CA_FILE": str(afar.dashboard.top / "ca.pem")}
    done = attempt(*afar.command(), env=env, timeout=60)
    assert done.returncode and not done.stdout and "401 Unauthorized" in done.stderr, done


def a_read_token_shows_another_machine_the_log_and_no_key_of_s3(afar: Afar) -> None:
    page = afar.open("read")
    expect(part(page, "Primary").locator(".value")).to_have_text(afar.node.name)
    view(page, "databases")
    expect(part(page, "Backup")).to_contain_text(f"s3://{stores.BUCKET}/app")
    page.get_by_role("button", name="Back up now…").click()
    expect(page.get_by_role("dialog")).to_contain_text("needs the role admin")
    page.keyboard.press("Escape")
    open_node(page, afar.node)
    expect(page.get_by_role("log")).to_contain_text("ready")
    for path in ("v1/status", "v1/logs"):
        assert stores.SECRET not in page.evaluate("it => fetch(it).then(it => it.text())", path)


def an_admin_token_backs_up_to_s3_from_another_machine(afar: Afar) -> None:
    page, before = afar.open("admin"), set(afar.store.keys("app/"))
    back_up(afar.dashboard, page)
    assert any(key.endswith(".ltx") for key in set(afar.store.keys("app/")) - before)
    restored = afar.dashboard.top / "restored.db"
    url = stores.url(afar.store.port, "app")
    run_command(afar.node.litefs, "restore", "--from", url, "--db", DB, "-o", restored)
    with contextlib.closing(sqlite3.connect(restored)) as db:
        assert db.execute("select id, x from t").fetchall() == Database(afar.node, DB).rows() != []
    expect(part(page, "Backup").locator(".value")).to_have_text("up to date")


def a_backup_is_not_up_to_date_while_s3_takes_no_upload(afar: Afar) -> None:
    page = afar.open("admin")
    afar.to_store.fail(Fault.HELD, "PUT")
    Database(afar.node, DB).insert()
    page.get_by_role("button", name="Back up now…").click()
    dialog, state = page.get_by_role("dialog"), part(page, "Backup").locator(".value")
    dialog.get_by_role("button", name="Back up now").click()
    expect(state).to_contain_text("behind")
    expect(dialog).to_contain_text("The node is at work.")
    afar.to_store.heal()
    afar.to_store.release()
    expect(dialog).to_contain_text("has every commit of 1 database")
    expect(state).to_have_text("up to date")


def a_revoked_token_ends_the_verdict_on_another_machine(afar: Afar) -> None:
    page = afar.open("read")
    expect(page.locator("h1")).to_have_text("healthy")
    (afar.dashboard.top / "tokens").write_text("")
    expect(page.locator("h1")).to_have_text("unknown")
    expect(part(page, "Verdict")).to_contain_text("token")


CHECKS = [
    another_machine_gets_no_page_without_a_token,
    a_read_token_shows_another_machine_the_log_and_no_key_of_s3,
    an_admin_token_backs_up_to_s3_from_another_machine,
    a_backup_is_not_up_to_date_while_s3_takes_no_upload,
    a_revoked_token_ends_the_verdict_on_another_machine,
]


def run(litefs: Path, browser: Browser, outcomes: Outcomes) -> None:
    if not is_confined() or not stores.find("weed"):
        outcomes.add("skipped", "another machine and S3: they need network namespaces, and weed")
        return
    with start(litefs, browser) as afar:
        for check in CHECKS:
            with outcomes.check(check.__name__), afar.dashboard:
                check(afar)
