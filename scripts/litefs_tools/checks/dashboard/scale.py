"""Measures the page with many nodes and databases, and compares its summary with the status.

It measures CPU time, because all nodes and the browser share one machine.
"""

import contextlib
import json
from pathlib import Path

from playwright.sync_api import Browser, expect

from litefs_tools.harness.backup_clusters import cluster_of
from litefs_tools.harness.databases import Database
from litefs_tools.harness.nodes import HTTP, Cluster
from litefs_tools.harness.processes import scratch
from litefs_tools.harness.waiting import wait_for

from .fixture import Dashboard, part, rows, view

REGIONS = "fra iad sin syd gru jnb nrt sjc".split()
FILLING_SECONDS = 3600


def read(url: str) -> bytes:
    with HTTP.open(url, timeout=120) as response:
        return bytes(response.read())


def fill(cluster: Cluster, db_count: int) -> None:
    primary = cluster.find_primary()
    for index in range(db_count):
        Database(primary, f"tenant-{index}.db").create(512, "delete")

    def have_all() -> bool:
        counts = json.loads(read(f"{primary.url}/v1/status?choice=true"))["counts"]
        return (counts["all"], counts["behind"]) == (db_count, 0)

    wait_for("all replicas to have all databases", have_all, FILLING_SECONDS)


def measure(dashboard: Dashboard, node_count: int, db_count: int) -> None:
    node = dashboard.cluster.replicas()[0]
    summary_url, whole_url = f"{node.url}/v1/status?detail=summary", f"{node.url}/v1/status"
    processes = node.process, dashboard.cluster.find_primary().process
    for name, url, count in (("summary", summary_url, 10), ("whole status", whole_url, 2)):
        before = [process.cpu_seconds() for process in processes]
        byte_count = max(len(read(url)) for _ in range(count))
        asked, primary = (
            (process.cpu_seconds() - start) * 1000 / count
            for process, start in zip(processes, before, strict=True)
        )
        print(f"{name}: {byte_count} bytes; CPU {asked:.0f} ms there, {primary:.0f} on the primary")
    summary, whole = json.loads(read(summary_url)), json.loads(read(whole_url))
    assert summary["verdict"] == whole["verdict"], (summary["verdict"], whole["verdict"])
    assert [it["id"] for it in summary["findings"]] == [it["id"] for it in whole["findings"]]
    assert summary["databaseCounts"]["all"] == len(whole["databases"]) == db_count
    page = dashboard.open(node.url)
    expect(part(page, "Regions")).to_be_visible()
    tools = page.context.new_cdp_session(page)
    tools.send("Performance.enable", {"timeDomain": "threadTicks"})

    def cpu_ms() -> float:
        metrics = tools.send("Performance.getMetrics")["metrics"]
        return next(float(it["value"]) for it in metrics if it["name"] == "TaskDuration") * 1000

    draw = """view => new Promise(drawn => {
        addEventListener('hashchange', () => requestAnimationFrame(() => setTimeout(drawn)));
        location.hash = view })"""
    for name in ("databases", "overview", "nodes"):
        start = cpu_ms()
        page.evaluate(draw, name)
        print(f"opening the view {name}: CPU {cpu_ms() - start:.0f} ms in the page's thread")
    assert len(rows(page)) == node_count
    view(page, "databases")
    name = f"tenant-{db_count // 2}.db"
    page.get_by_role("searchbox").fill(name)
    expect(page.locator("tbody strong")).to_have_text([name])


def run(litefs: Path, browser: Browser, node_count: int, db_count: int) -> None:
    """Three nodes vote, and the others follow."""
    with contextlib.ExitStack() as stack:
        top = stack.enter_context(scratch())
        cluster = stack.enter_context(cluster_of(litefs, top, 3, {}))
        for index in range(3, node_count):
            cluster.add_replica({"lease": {"region": REGIONS[index % len(REGIONS)]}})
        cluster.wait_until_ready()
        fill(cluster, db_count)
        dashboard = Dashboard(cluster, browser, top, stack)
        measure(dashboard, node_count, db_count)
        dashboard.end_check()
