"""Checks the page of a cluster whose follower sleeps, and then its voters."""

import contextlib
import http.client
import http.server
import sys
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path

from playwright.sync_api import Browser, Page, expect

from litefs_tools.harness.backup_clusters import cluster_of
from litefs_tools.harness.checks import Outcomes
from litefs_tools.harness.databases import Database
from litefs_tools.harness.nodes import HTTP, Cluster, Node, Settings, make_secret
from litefs_tools.harness.processes import scratch

from .fixture import DB, Dashboard, open_node, part, view


class Platform(http.server.ThreadingHTTPServer):
    """Starts the node that the path of a request names, unless it runs."""

    nodes: Sequence[Node] = ()

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Wake)
        self.lock = threading.Lock()

    def boot(self, name: str) -> None:
        with self.lock:
            for node in self.nodes:
                if node.name == name and not node.is_running():
                    node.start()

    def switch_off(self) -> None:
        with self.lock:
            self.nodes = ()
        self.shutdown()


class Wake(http.server.BaseHTTPRequestHandler):
    server: Platform

    def do_GET(self) -> None:
        self.server.boot(self.path.strip("/"))
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


@contextlib.contextmanager
def visiting(node: Node) -> Iterator[None]:
    """Keeps a node awake with requests, from the moment at which it listens."""
    done = threading.Event()

    def visit() -> None:
        while not done.wait(0.2):
            with contextlib.suppress(OSError, http.client.HTTPException):
                HTTP.open(f"http://127.0.0.1:{node.proxy_port}/", timeout=60).close()

    thread = threading.Thread(target=visit, daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def until_asleep(cluster: Cluster, nodes: Sequence[Node]) -> None:
    cluster.wait_for("a sleep", lambda: not any(node.is_running() for node in nodes))
    assert {node.process.child.returncode for node in nodes} == {0}


class Story:
    """The steps share one page, which stays open."""

    def __init__(
        self, dashboard: Dashboard, platform: Platform, visits: contextlib.ExitStack
    ) -> None:
        self.cluster, self.platform, self.visits = dashboard.cluster, platform, visits
        self.follower = self.cluster.add_replica({"lease": {"region": "syd"}})
        self.page: Page = dashboard.open(dashboard.relay(self.cluster.nodes[0]))

    def a_follower_that_sleeps_is_no_failure(self) -> None:
        until_asleep(self.cluster, [self.follower])
        expect(part(self.page, "Visitors").get_by_role("row", name="syd")).to_contain_text("asleep")
        expect(self.page.locator("h1")).to_have_text("healthy")
        open_node(self.page, self.follower)
        expect(part(self.page, "Log")).to_contain_text("This node is asleep.")
        expect(self.page.locator("main .bad")).to_have_count(0)
        view(self.page, "overview")

    def an_open_page_lets_the_voters_sleep_and_then_says_unknown(self) -> None:
        self.visits.close()
        until_asleep(self.cluster, self.cluster.voters)
        expect(self.page.locator("h1")).to_have_text("unknown")
        expect(part(self.page, "Verdict")).to_contain_text("The node may be asleep")
        assert not self.cluster.running()

    def a_visitor_wakes_them_and_the_page_shows_no_incident(self) -> None:
        self.platform.boot(self.follower.name)
        self.visits.enter_context(visiting(self.follower))
        expect(self.page.locator("h1")).to_have_text("healthy")
        expect(part(self.page, "May fail")).to_contain_text("3 of 3 voters answer")
        expect(part(self.page, "Regions").locator(".far", has_text="syd")).to_contain_text("lag")
        self.page.reload()
        expect(part(self.page, "Incidents")).to_contain_text("No incident is on record.")


def run(litefs: Path, browser: Browser, outcomes: Outcomes) -> None:
    def own(node: Node) -> Settings:
        return node.proxied(
            sys.executable, "-m", "http.server", "-b", "127.0.0.1", node.program_port
        )

    with contextlib.ExitStack() as stack:
        top, platform = stack.enter_context(scratch()), stack.enter_context(Platform())
        threading.Thread(target=platform.serve_forever, daemon=True).start()
        wake = f"http://127.0.0.1:{platform.server_port}/{{hostname}}"
        settings = {"sleep": {"after": "2s", "wake": wake}, "security": make_secret(litefs, top)}
        cluster = cluster_of(litefs, top, 3, {**settings, "lease": {"region": "fra"}}, own=own)
        visits = stack.enter_context(contextlib.ExitStack())
        visits.enter_context(visiting(cluster.nodes[0]))
        platform.nodes = stack.enter_context(cluster).nodes
        # Otherwise the last nodes would wake the others.
        stack.callback(platform.switch_off)
        stack.callback(visits.close)
        Database(cluster.primary, DB).create()
        dashboard = stack.enter_context(Dashboard(cluster, browser, top, stack))
        story = Story(dashboard, platform, visits)
        steps = [
            story.a_follower_that_sleeps_is_no_failure,
            story.an_open_page_lets_the_voters_sleep_and_then_says_unknown,
            story.a_visitor_wakes_them_and_the_page_shows_no_incident,
        ]
        outcomes.check_in_turn("sleep", steps)
