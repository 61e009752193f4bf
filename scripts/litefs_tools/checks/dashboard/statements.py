"""Checks that the page says what is so: of sizes, handoffs, followers, and nodes that are gone."""

import contextlib
import json
import re
from collections.abc import Iterator

from playwright.sync_api import Locator, Page, expect

from litefs_tools.harness.backup_clusters import cluster_of
from litefs_tools.harness.commands import output
from litefs_tools.harness.databases import Database
from litefs_tools.harness.nodes import Node
from litefs_tools.harness.processes import free_port
from litefs_tools.harness.waiting import wait_for

from .fixture import DB, Dashboard, open_node, part, view


def open_handoff(dashboard: Dashboard) -> tuple[Page, Locator]:
    page = dashboard.open(dashboard.relay(dashboard.cluster.nodes[0]))
    page.get_by_role("button", name="Hand over…").click()
    return page, page.get_by_role("dialog")


def id_of(node: Node) -> str:
    return str(node.ask("/v1/status?only=node&detail=nodes")["node"]["id"])


@contextlib.contextmanager
def draining(dashboard: Dashboard, node: Node) -> Iterator[None]:
    """Yields once the primary knows of the drain."""
    primary = dashboard.cluster.find_primary()

    def is_known() -> bool:
        replicas = primary.ask("/v1/status?only=node&detail=nodes")["replicas"]
        return any(replica.get("isDraining") for replica in replicas)

    # The node drains whether or not it is safe to stop.
    done = node.attempt("drain", "--idle=1ms", "--timeout=1s", "--json")
    assert json.loads(done.stdout)["isDraining"]
    try:
        wait_for("the primary to hear of the drain", is_known)
        yield
    finally:
        output(node.attempt("drain", "--undo"))
        wait_for("the primary to hear of the drain's end", lambda: not is_known())


def the_page_and_the_status_show_the_size_of_a_database(dashboard: Dashboard) -> None:
    state = Database(dashboard.cluster.find_primary(), DB).insert(100)
    asked, kibibytes = dashboard.cluster.replicas()[0], state.len // 1024
    sizes = {db["name"]: db["bytes"] for db in asked.cli("status")["databases"]}
    assert sizes[DB] == state.len, sizes
    assert f"  {kibibytes}.00 KiB\n" in output(asked.attempt("status"))
    page = dashboard.open(asked.url)
    total = f"{len(sizes)} ({sum(sizes.values()) // 1024} KiB)"
    expect(part(page, "Databases").locator(".value")).to_have_text(total)
    view(page, "databases")
    size = page.get_by_role("row").filter(has_text=DB).locator("td[data-label=Size]")
    expect(size).to_have_text(f"{kibibytes} KiB")


def a_handoff_that_will_not_last_says_so_before_and_after(dashboard: Dashboard) -> None:
    cluster, far = dashboard.cluster, dashboard.cluster.nodes[2]
    output(far.attempt("cluster", "prefer", "fra"))
    cluster.wait_for("a primary in fra", lambda: cluster.find_primary() is not far)
    _, dialog = open_handoff(dashboard)
    warning = dialog.locator(".advice")
    expect(dialog.locator("option:checked")).to_contain_text("(fra)")
    expect(warning).to_be_hidden()
    dialog.get_by_role("combobox").select_option(id_of(far))
    expect(warning).to_contain_text("returns to the preferred region, fra, after about 5 s")
    expect(warning.locator("code")).to_have_text("litefs cluster prefer iad")
    dialog.get_by_role("button", name="Hand over").click()
    expect(dialog).to_contain_text(re.compile(r"has not stayed on c: the primary is [ab]\."))


def an_unfit_node_is_named_in_a_refusal_and_then_not_offered(dashboard: Dashboard) -> None:
    page, dialog = open_handoff(dashboard)
    chosen = dialog.get_by_role("combobox").input_value()
    node = next(node for node in dashboard.cluster.nodes if id_of(node) == chosen)
    with draining(dashboard, node):
        dialog.get_by_role("button", name="Hand over").click()
        expect(dialog).to_contain_text(f" {node.name} drains")
        expect(dialog).not_to_contain_text(chosen)
        page.keyboard.press("Escape")
        expect(part(page, "Verdict")).to_contain_text("nodes drain")
        page.get_by_role("button", name="Hand over…").click()
        expect(dialog.locator("option:disabled")).to_have_text(f"{node.name} (fra): it drains")
        expect(dialog.locator("option:checked")).to_have_text("c (iad)")


def a_follower_that_cannot_be_asked_is_not_called_well(dashboard: Dashboard) -> None:
    closed = f"http://127.0.0.1:{free_port()}"
    node = dashboard.cluster.add_replica({"lease": {"region": "syd", "advertise-url": closed}})
    try:
        asked = dashboard.cluster.nodes[0]
        page = dashboard.open(asked.url)
        expect(part(page, "Visitors").get_by_role("row", name="syd")).to_contain_text("unknown")
        expect(part(page, "Regions").locator(".far", has_text="syd")).to_contain_text("lag 0 ms")
        open_node(page, node)
        expect(part(page, "Health")).to_contain_text("Nodeunknown")
        assert f"not asked: {node.name} follows the primary" in output(asked.attempt("status"))
    finally:
        dashboard.cluster.nodes.remove(node)
        node.remove()


def a_fixed_primary_knows_the_region_of_its_replica_after_a_restart(dashboard: Dashboard) -> None:
    with cluster_of(dashboard.cluster.litefs, dashboard.top / "fixed", 0, {}) as cluster:
        Database(cluster.primary, DB).create()
        cluster.add_replica({"lease": {"region": "syd"}})
        for is_restarted in (False, True):
            if is_restarted:
                cluster.primary.stop()
                cluster.primary.start()
            cluster.wait_until_ready()
            page = dashboard.open(cluster.primary.url)
            expect(part(page, "Regions").locator(".far", has_text="syd")).to_contain_text(
                "lag 0 ms"
            )


def a_dead_voter_lacks_in_the_pages_and_stays_missing_if_dismissed(dashboard: Dashboard) -> None:
    asked, node = dashboard.cluster.find_primary(), dashboard.cluster.replicas()[0]
    page = dashboard.open(dashboard.relay(asked))
    node.crash()
    try:
        view(page, "pages")
        missing = re.compile(rf"The counts of these nodes are missing: {node.name}\b")
        expect(part(page, "Busiest pages")).to_contain_text(missing)
        assert missing.search(output(asked.attempt("pages")))
        view(page, "incidents")
        page.get_by_role("link", name=f"{node.name} does not respond").click()
        page.get_by_role("button", name="Dismiss…").click()
        dialog = page.get_by_role("dialog")
        dialog.get_by_role("button", name="Dismiss").click()
        expect(dialog).to_contain_text(f"has ended. {node.name} stays a missing voter.")
        page.keyboard.press("Escape")
        expect(part(page, "What happened")).to_contain_text(f"still lists {node.name} as a voter")
        expect(page.locator("main")).not_to_contain_text("left the cluster")
    finally:
        node.start()
        dashboard.cluster.wait_until_ready()
    view(page, "pages")
    started = re.compile(rf"only since their start: .*\b{node.name} \([\d.]+ s ago\)")
    expect(part(page, "Busiest pages")).to_contain_text(started)


CHECKS = [
    the_page_and_the_status_show_the_size_of_a_database,
    a_handoff_that_will_not_last_says_so_before_and_after,
    an_unfit_node_is_named_in_a_refusal_and_then_not_offered,
    a_dead_voter_lacks_in_the_pages_and_stays_missing_if_dismissed,
    a_follower_that_cannot_be_asked_is_not_called_well,
    a_fixed_primary_knows_the_region_of_its_replica_after_a_restart,
]
