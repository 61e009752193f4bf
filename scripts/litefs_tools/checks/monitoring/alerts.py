"""Checks the alert rules and the dashboard of examples/monitoring with a real Prometheus.

Each check has three nodes with a backup, and a Prometheus on loopback. The rules run unchanged,
except that each `for` is three seconds. The checks need root, `prometheus` and `promtool`.
The last line is "N passed, N failed, N skipped".
"""

import argparse
import contextlib
import json
import math
import re
import shutil
import time
import urllib.parse
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from litefs_tools.harness.backup_clusters import cluster_of
from litefs_tools.harness.checks import Outcomes, exit_on_sigterm, skip_all, why_no_mount
from litefs_tools.harness.commands import run
from litefs_tools.harness.databases import Database, writing
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.machines import mounted
from litefs_tools.harness.namespaces import confine_if_allowed
from litefs_tools.harness.nodes import HTTP, Cluster, Node
from litefs_tools.harness.paths import TOP
from litefs_tools.harness.processes import Process, free_port, scratch
from litefs_tools.harness.waiting import wait_for

EXAMPLES = TOP / "examples/monitoring"
TMPFS = ("-t", "tmpfs", "-o", "size=1g", "tmpfs")
JOB, DB = "litefs", "app.db"
QUIET_SECONDS = 15
LATE_SECONDS = 150  # a backup is late after a minute


class Prometheus:
    def __init__(self, home: Path, nodes: list[Node]) -> None:
        home.mkdir()
        rules = (EXAMPLES / "alerts.yml").read_text()
        (home / "alerts.yml").write_text(re.sub(r"(?m)^( +for:) \w+$", r"\1 3s", rules))
        targets = [instance(node) for node in nodes]
        config = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": ["alerts.yml"],
            "scrape_configs": [{"job_name": JOB, "static_configs": [{"targets": targets}]}],
        }
        (home / "prometheus.yml").write_text(json.dumps(config))  # JSON is YAML
        self.address = f"127.0.0.1:{free_port()}"
        flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=data"]
        command = ["prometheus", *flags, f"--web.listen-address={self.address}"]
        self.process = Process(command, home / "log", daemon_dir=home)

    def ask(self, path: str, **query: str) -> Any:
        self.process.check_is_running()
        url = f"http://{self.address}/api/v1/{path}?{urllib.parse.urlencode(query)}"
        with HTTP.open(url, timeout=30) as response:
            return json.load(response)["data"]

    def values(self, query: str) -> list[float]:
        values = [float(series["value"][1]) for series in self.ask("query", query=query)["result"]]
        return [value for value in values if not math.isnan(value)]

    def collects(self, node_count: int) -> bool:
        with contextlib.suppress(OSError):  # it does not listen yet
            return self.values("sum(up)") == [node_count]
        return False

    def firing(self) -> list[dict[str, str]]:
        """Returns the labels of each alert that fires."""
        alerts = self.ask("alerts")["alerts"]
        return [alert["labels"] for alert in alerts if alert["state"] == "firing"]

    def expect(self, name: str, **labels: str) -> None:
        want = {"alertname": name, **labels}.items()

        def fires() -> bool:
            return any(want <= alert.items() for alert in self.firing())

        wait_for(f"the alert {name} {labels}", fires, LATE_SECONDS)

    def expect_end(self) -> None:
        wait_for("all alerts to end", lambda: not self.firing())


@dataclass
class MonitoredCluster:
    cluster: Cluster
    prometheus: Prometheus
    db: Database  # on the primary
    store: Path


def instance(node: Node) -> str:
    return f"127.0.0.1:{node.port}"


@contextlib.contextmanager
def start(litefs: Path) -> Iterator[MonitoredCluster]:
    """Starts a healthy cluster. Each data.dir and the backup's store is a tmpfs of its own."""
    with contextlib.ExitStack() as stack:
        top = stack.enter_context(scratch())
        store = stack.enter_context(mounted(top / "store", *TMPFS))
        settings = {"durability": "quorum", "backup": {"url": f"file://{store}/backup"}}
        cluster = cluster_of(litefs, top, 3, settings)
        for node in cluster.nodes:
            stack.enter_context(mounted(node.data, *TMPFS))
        stack.enter_context(cluster)
        db = Database(cluster.find_primary(), DB).create()
        cluster.catch_up(DB)
        db.node.cli("backup", "now")
        prometheus = Prometheus(top / "prometheus", cluster.nodes)
        stack.enter_context(prometheus.process)
        wait_for("Prometheus to collect from all nodes", lambda: prometheus.collects(3))
        yield MonitoredCluster(cluster, prometheus, db, store)


def no_alert_fires_on_a_healthy_cluster(monitored: MonitoredCluster) -> None:
    run("promtool", "check", "rules", EXAMPLES / "alerts.yml")
    with writing(monitored.db):
        time.sleep(QUIET_SECONDS)
    # The series ALERTS also has the alerts that were pending, or that have ended.
    if seen := monitored.prometheus.ask("query", query="max_over_time(ALERTS[1h])")["result"]:
        raise Failure(f"alerts: {[series['metric'] for series in seen]}")
    rules = [
        rule for group in monitored.prometheus.ask("rules")["groups"] for rule in group["rules"]
    ]
    if not rules or any(rule["health"] != "ok" for rule in rules):
        raise Failure(f"Prometheus cannot evaluate all rules: {rules}")
    # A rule with a misspelt metric would be quiet too.
    used = {name for rule in rules for name in re.findall(r"\blitefs_\w+", rule["query"])}
    manual = (TOP / "docs/reference/metrics.md").read_text()
    if unknown := sorted(name for name in used if f"`{name}`" not in manual):
        raise Failure(f"the rules use metrics that the manual lacks: {unknown}")


def each_query_of_the_dashboard_returns_data(monitored: MonitoredCluster) -> None:
    panels = json.loads((EXAMPLES / "dashboard.json").read_text())["panels"]
    queries = [target["expr"] for panel in panels for target in panel["targets"]]
    queries = [query.replace("$job", JOB).replace("$__rate_interval", "1m") for query in queries]
    with writing(monitored.db):
        wait_for("enough samples for a rate", lambda: has_samples(monitored.prometheus, 5))
    if empty := [query for query in queries if not monitored.prometheus.values(query)]:
        raise Failure(f"no data: {empty}")


def has_samples(prometheus: Prometheus, count: int) -> bool:
    return bool(prometheus.values(f"min(count_over_time(litefs_is_primary[1m])) >= {count}"))


def a_dead_voter_raises_an_alert(monitored: MonitoredCluster) -> None:
    voter = monitored.cluster.replicas()[0]
    voter.crash()
    monitored.prometheus.expect("LitefsNodeDown", instance=instance(voter))
    monitored.prometheus.expect("LitefsVoterDown", node=voter.name)
    monitored.prometheus.expect("LitefsNoFailureTolerance")
    voter.start()
    monitored.prometheus.expect_end()


def a_full_disk_raises_an_alert(monitored: MonitoredCluster) -> None:
    node = monitored.db.node
    size = shutil.disk_usage(node.data).used + 512 * 1024
    run("mount", "-o", f"remount,size={size}", node.data)
    monitored.prometheus.expect("LitefsDiskLow", instance=instance(node))
    monitored.prometheus.expect("LitefsNodeIll", instance=instance(node), cause="disk_full")
    run("mount", "-o", "remount,size=1g", node.data)
    monitored.prometheus.expect_end()


def a_late_backup_raises_an_alert(monitored: MonitoredCluster) -> None:
    # Permissions would not stop root.
    run("mount", "-o", "remount,ro", monitored.store)
    monitored.db.insert()
    monitored.prometheus.expect("LitefsBackupProblem")
    run("mount", "-o", "remount,rw", monitored.store)
    monitored.prometheus.expect_end()


CHECKS: list[Callable[[MonitoredCluster], None]] = [
    no_alert_fires_on_a_healthy_cluster,
    each_query_of_the_dashboard_returns_data,
    a_dead_voter_raises_an_alert,
    a_full_disk_raises_an_alert,
    a_late_backup_raises_an_alert,
]


def why_skipped() -> str | None:
    if not (shutil.which("prometheus") and shutil.which("promtool")):
        return "Prometheus is missing; `make e2e PART=monitoring` installs it"
    return None


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("litefs", type=Path, metavar="LITEFS_BINARY")
    parser.add_argument("names", nargs="*", metavar="NAME", help="a part of a check's name")
    args = parser.parse_args()
    parts = [name.replace(" ", "_") for name in args.names] or [""]
    chosen = [check for check in CHECKS if any(part in check.__name__ for part in parts)]
    if not chosen or not args.litefs.is_file():
        parser.error(f"{args.litefs} is missing" if chosen else "no check has such a name")
    if reason := why_no_mount() or why_skipped():
        return skip_all(reason, len(chosen))
    confine_if_allowed()
    exit_on_sigterm()
    outcomes = Outcomes()
    for check in chosen:
        with outcomes.check(check.__name__), start(args.litefs.resolve()) as healthy:
            check(healthy)
    return outcomes.finish()
