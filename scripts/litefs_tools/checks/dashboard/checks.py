"""The checks. Those of one list share a cluster, and run in their order."""

import http.server
import re
import threading
import urllib.error
import urllib.request
from collections.abc import Callable

from playwright.sync_api import Page, expect

from litefs_tools.harness.browser import REBOUND
from litefs_tools.harness.databases import Database, writing
from litefs_tools.harness.nodes import HTTP
from litefs_tools.harness.waiting import wait_for

from . import output, statements
from .fixture import DB, MARKUP, Dashboard, back_up, expect_equal, open_node, part, rows

Check = Callable[[Dashboard], None]


def code_of(url: str, method: str = "GET", **headers: str) -> int:
    try:
        with HTTP.open(urllib.request.Request(url, None, headers, method=method)) as response:
            return int(response.status)
    except urllib.error.HTTPError as error:
        return error.code


def hand_over(dashboard: Dashboard, page: Page) -> None:
    former, successor = dashboard.cluster.find_primary(), dashboard.cluster.replicas()[-1]
    posts: list[str] = []
    page.on("request", lambda sent: posts.append(sent.url) if sent.method == "POST" else None)
    button, dialog = page.get_by_role("button", name="Hand over…"), page.get_by_role("dialog")
    expect(part(page, "Primary").locator(".value")).to_have_text(former.name)
    button.press("Enter")
    page.keyboard.press("Enter")  # Cancel has the focus
    expect(dialog).to_be_hidden()
    assert not posts, posts
    button.click()
    dialog.get_by_role("combobox").select_option(successor.ask("/v1/status")["asked"])
    dialog.get_by_role("button", name="Hand over").click()
    expect(dialog).to_contain_text(f"The role went to {successor.name}.")
    page.keyboard.press("Escape")
    expect(part(page, "Primary").locator(".value")).to_have_text(successor.name)
    assert dashboard.cluster.find_primary() is successor and len(posts) == 1, posts


def a_healthy_cluster_looks_as_in_the_status(dashboard: Dashboard) -> None:
    node = dashboard.cluster.replicas()[0]
    expect_equal(dashboard.open(node.url), node, "healthy")


def the_charts_follow_the_commits(dashboard: Dashboard) -> None:
    with writing(Database(dashboard.cluster.find_primary(), DB)):
        page = dashboard.open(dashboard.cluster.replicas()[0].url)
        for name in ("Commits", "Replication"):
            expect(part(page, name).locator(".value")).to_have_text(re.compile(r"^[1-9].*/s$"))
        expect(part(page, "Latency")).to_contain_text("wait for other nodes")
        expect(part(page, "Lag").locator(".value")).to_have_text(re.compile(r"\d m?s$"))


def the_first_screen_shows_the_requests_from_before_it_opened(dashboard: Dashboard) -> None:
    node = dashboard.cluster.nodes[2]

    def counted() -> list[int]:
        own = node.ask("/v1/status?only=node&detail=history")
        return [reading["counters"]["requestCount"] for reading in own["readings"]]

    wait_for("a reading", counted)
    proxy = f"http://127.0.0.1:{dashboard.cluster.nodes[2].proxy_port}/"
    assert code_of(proxy, **{"Litefs-Position": "?"}) == 400
    wait_for("a reading with the request", lambda: counted()[-1] == 1)
    page = dashboard.open(dashboard.cluster.nodes[0].url)
    expect(part(page, "Requests").locator(".axis")).to_contain_text("peak 0.2/s")
    row = part(page, "Visitors").get_by_role("row").filter(has_text="iad")
    expect(row).to_contain_text(re.compile(r"sh.*/s0 %.* ms0 %"))
    open_node(page, node)
    expect(part(page, "Programs")).to_contain_text("running")


def a_command_keeps_the_backticks_and_blanks_of_its_names(dashboard: Dashboard) -> None:
    page = dashboard.open(dashboard.cluster.find_primary().url)
    codes = """async text => {
        const { h, prose } = await import("./dashboard/dom.js");
        const shown = document.body.appendChild(h("p", {}, prose(text)));
        return [...shown.querySelectorAll("code")].map(code => code.innerText);
    }"""
    for command in ("a '/m/o`b  c.db' 'x'", "a \"o'b\"'`c'", "a $'o\\'`\\n'", "it's"):
        text = f"o`b.db fails. Run `{command}`, or the node's `b`."
        assert page.evaluate(codes, text) == [command, "b"], command


def another_nodes_log_output_and_health_show_as_text(dashboard: Dashboard) -> None:
    asked, other = dashboard.cluster.nodes[:2]
    page = dashboard.open(dashboard.relay(asked))
    open_node(page, other)
    log = page.get_by_role("log")
    expect(log.locator(".program > :last-child")).to_have_text([MARKUP, "on stderr"])
    pid = re.findall(r"program started .*(pid=\d+)", other.process.logged())[-1]
    expect(log).to_contain_text(pid)
    expect(part(page, "Health")).to_contain_text("the program does not listen")
    page.keyboard.press("/")
    page.keyboard.type("STDERR")
    expect(log.locator("> div")).to_have_count(1)
    assert f"\x1b[32m{MARKUP}\x1b[0m\n" in other.process.logged()


def the_keyboard_a_small_screen_and_the_dark_theme_work(dashboard: Dashboard) -> None:
    size = {"width": 320, "height": 700}
    page = dashboard.open(dashboard.cluster.find_primary().url, viewport=size, color_scheme="dark")
    expect(part(page, "Verdict")).to_be_visible()
    for key, name in zip(
        "234561",
        ("Nodes", "Backup", "Incidents", "Doctor", "Busiest pages", "Regions"),
        strict=True,
    ):
        page.keyboard.press(key)
        expect(page.get_by_role("navigation").locator("a").nth(int(key) - 1)).to_have_attribute(
            "aria-current", "page"
        )
        expect(part(page, name)).to_be_visible()
        assert page.evaluate("() => document.documentElement.scrollWidth") <= 320, name
    expect(page.locator("body")).to_have_css("background-color", "rgb(14, 16, 23)")
    page.get_by_role("button", name="light and dark").press("Enter")
    expect(page.locator("body")).to_have_css("background-color", "rgb(245, 246, 250)")
    page.reload()
    expect(page.locator("body")).to_have_css("background-color", "rgb(245, 246, 250)")


class BlankPage(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.end_headers()
        self.wfile.write(b"<body>")

    def log_message(self, *_: object) -> None:
        pass


def another_site_can_link_to_it_and_do_nothing_else(dashboard: Dashboard) -> None:
    node = dashboard.cluster.find_primary()
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), BlankPage) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        page = dashboard.open(f"http://127.0.0.1:{server.server_port}/")
        server.shutdown()
    post = "url => fetch(url, {method: 'POST', mode: 'no-cors'}).then(() => {}, () => {})"
    page.evaluate(post, f"{node.url}/handoff")
    read = "url => fetch(url).then(response => response.text(), () => 'refused')"
    assert page.evaluate(read, f"{node.url}/v1/status") == "refused"
    frame = """src => new Promise(onload => document.body.append(
        Object.assign(document.createElement('iframe'), {src, onload})))"""
    page.evaluate(frame, node.url)
    assert page.frames[1].locator("#view").count() == 0
    page.evaluate("url => { location.href = url }", node.url)
    expect(part(page, "Primary").locator(".value")).to_have_text(node.name)
    assert page.goto(f"http://{REBOUND}:{node.port}/").status == 403
    assert page.evaluate("() => fetch('/handoff', {method: 'POST'}).then(it => it.status)") == 401
    assert dashboard.cluster.find_primary() is node


def a_handoff_and_a_backup_need_a_confirmation(dashboard: Dashboard) -> None:
    page = dashboard.open(dashboard.relay(dashboard.cluster.replicas()[0]))
    hand_over(dashboard, page)
    back_up(dashboard, page)


def a_refused_list_of_incidents_gets_a_sentence(dashboard: Dashboard) -> None:
    page = dashboard.open("about:blank")
    page.route("**/v1/incidents*", lambda route: route.fulfill(status=503))
    page.goto(dashboard.cluster.find_primary().url)
    expect(part(page, "Incidents")).to_contain_text("No news of incidents")


def an_incident_shows_its_story_and_can_be_copied(dashboard: Dashboard) -> None:
    lost = {"node": "a", "database": DB, "entry": "3fa9", "count": 3, "isExact": False}
    incident = {
        **{"id": "failover-7", "kind": "failover", "title": f"b took over from {MARKUP}"},
        **{"beganMs": 1000, "endedMs": 2500, "nodes": ["a", "b"], "writesStoppedMs": 1500},
        **{"impact": "Reads went on.", "advice": "Run `litefs lost list`."},
        "lost": [{**lost, "first": "05", "last": "07"}],
        "timeline": [{"timeMs": 1000, "node": "b", "text": MARKUP}],
    }
    listed = {"timeMs": 9000, "unreached": ["c"], "incidents": [incident]}
    page = dashboard.open("about:blank", permissions=["clipboard-read", "clipboard-write"])
    page.route(re.compile(r"/v1/incidents\?"), lambda route: route.fulfill(json=listed))
    page.route(re.compile(r"failover-7\?format=markdown"), lambda route: route.fulfill(body="# 7"))
    page.goto(dashboard.cluster.find_primary().url)
    page.get_by_role("link", name=f"b took over from {MARKUP}").click()
    expect(page.locator(".title")).to_contain_text("writes stopped 1.5 s")
    assert rows(page) == [[DB, "up to 3", "05 to 07", "a", "3fa9"]]
    expect(page.locator(".advice code")).to_have_text("litefs lost list")
    expect(part(page, "Timeline")).to_contain_text(f"00:00:01.000b{MARKUP}")
    page.get_by_role("button", name="Copy as Markdown").click()
    expect(page.get_by_role("dialog")).to_contain_text("on your clipboard")
    assert page.evaluate("() => navigator.clipboard.readText()") == "# 7"


def an_ill_cluster_looks_as_in_the_status(dashboard: Dashboard) -> None:
    primary, (asked, other) = dashboard.cluster.find_primary(), dashboard.cluster.replicas()
    page = dashboard.open(asked.url)
    primary.crash()
    dashboard.cluster.find_primary()
    expect_equal(page, asked, "degraded")
    other.crash()
    expect_equal(page, asked, "down")
    asked.crash()
    expect(page.locator("h1")).to_have_text("unknown")
    expect(page).to_have_title("unknown · litefs")


def without_credentials_a_browser_sees_the_status_only(dashboard: Dashboard) -> None:
    node = dashboard.cluster.find_primary()
    page = dashboard.open(node.url)
    page.get_by_role("button", name="Hand over…").click()
    expect(page.get_by_role("dialog")).to_contain_text("needs the role admin")
    page.keyboard.press("Escape")
    open_node(page, node)
    expect(part(page, "Log")).to_contain_text("Logs need the role read")
    assert code_of(f"{node.url}/v1/logs") == code_of(f"{node.url}/handoff", "POST") == 401


def a_read_token_shows_logs_and_changes_nothing(dashboard: Dashboard) -> None:
    asked, other = dashboard.cluster.nodes[:2]
    address = dashboard.relay(asked, dashboard.token("read"))
    page = dashboard.open(address)
    expect_equal(page, asked, "healthy")
    open_node(page, other)
    expect(page.get_by_role("log")).to_contain_text("on stderr")
    assert [code_of(f"{address}{path}", "POST") for path in ("handoff", "v1/backup/now")] == [
        403
    ] * 2
    assert code_of(f"{address}v1/logs") == 200
    assert asked.process.logged().count("uri=/v1/logs") == 1


def an_admin_token_hands_over_and_the_nodes_user_backs_up(dashboard: Dashboard) -> None:
    node = dashboard.cluster.replicas()[0]
    hand_over(dashboard, dashboard.open(dashboard.relay(node, dashboard.token("admin"))))
    back_up(dashboard, dashboard.open(dashboard.relay(node)))


def the_relay_serves_only_the_page_and_only_with_its_key(dashboard: Dashboard) -> None:
    node = dashboard.cluster.find_primary()
    address = dashboard.relay(node)
    site = address.rsplit("/", 2)[0]
    assert code_of(address.rstrip("/")) == code_of(f"{address}v1/status") == 200
    for url in (f"{site}/", f"{site}/v1/status", f"{site}/{'0' * 32}/", f"{address}export?name=a"):
        assert code_of(url) == 403, url
    assert code_of(f"{address}handoff", "POST", Origin="http://127.0.0.1:1") == 403
    assert code_of(f"{address}v1/status", Host=REBOUND) == 403
    node.crash()
    wait_for("the relay to miss its node", lambda: code_of(f"{address}v1/status") == 502)


OF_THE_PAGE: list[Check] = [
    a_healthy_cluster_looks_as_in_the_status,
    the_charts_follow_the_commits,
    the_first_screen_shows_the_requests_from_before_it_opened,
    a_command_keeps_the_backticks_and_blanks_of_its_names,
    another_nodes_log_output_and_health_show_as_text,
    the_keyboard_a_small_screen_and_the_dark_theme_work,
    another_site_can_link_to_it_and_do_nothing_else,
    a_handoff_and_a_backup_need_a_confirmation,
    a_refused_list_of_incidents_gets_a_sentence,
    an_incident_shows_its_story_and_can_be_copied,
    *output.CHECKS,
    *statements.CHECKS,
    an_ill_cluster_looks_as_in_the_status,
]
OF_RIGHTS: list[Check] = [
    without_credentials_a_browser_sees_the_status_only,
    a_read_token_shows_logs_and_changes_nothing,
    an_admin_token_hands_over_and_the_nodes_user_backs_up,
    the_relay_serves_only_the_page_and_only_with_its_key,
]
