"""Checks the traces of three nodes with OpenTelemetry's own Protobuf definitions.

The checks need root, and opentelemetry-proto from PyPI: `make e2e PART=traces` installs it.
The last line is "N passed, N failed, N skipped".
"""

import argparse
import contextlib
import secrets
import sys
import time
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from litefs_tools.harness.backup_clusters import cluster_of
from litefs_tools.harness.checks import Outcomes, exit_on_sigterm
from litefs_tools.harness.databases import Database
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.namespaces import confine_if_allowed
from litefs_tools.harness.nodes import HTTP, Node, Settings
from litefs_tools.harness.processes import scratch
from litefs_tools.harness.waiting import wait_for

from .collector import KEY, Collector, collecting

APP = Path(__file__).with_name("app.py")
DB, CALLER = "app.db", "00f067aa0ba902b7"
QUEUE_LEN = 2048


@dataclass
class TracedCluster:
    collector: Collector
    primary: Node
    replica: Node

    def ask(self, node: Node, method: str, path: str, flags: str = "01") -> tuple[str, str]:
        """Returns the id of a new trace, and the `traceparent` that the program got."""
        trace = secrets.token_hex(16)
        url = f"http://127.0.0.1:{node.proxy_port}{path}"
        headers = {"traceparent": f"00-{trace}-{CALLER}-{flags}"}
        request = urllib.request.Request(url, headers=headers, method=method)
        with HTTP.open(request, timeout=60) as response:
            return trace, response.headers["Seen"]

    def expect(self, trace: str, *lines: str) -> None:
        with contextlib.suppress(Failure):
            wait_for("the spans", lambda: self.collector.tree(trace, CALLER) == list(lines), 20)
        if (tree := self.collector.tree(trace, CALLER)) != list(lines):
            raise Failure(f"the trace is {tree}; {self.collector.faults}")
        print("\n".join(f"    {line}" for line in tree))

    def is_healthy(self, node: Node) -> bool:
        with contextlib.suppress(OSError):
            return bool(self.ask(node, "GET", "/litefs/health"))
        return False


def program_of(node: Node) -> Settings:
    command = [sys.executable, APP, node.program_port, node.mount / DB]
    return node.proxied(*command, db=DB, passthrough=["/here"])


@contextlib.contextmanager
def start(litefs: Path, is_on: bool) -> Iterator[TracedCluster]:
    with scratch() as top, collecting() as collector:
        # The variable is for the program. It does not switch the node's traces on.
        env = {"OTEL_EXPORTER_OTLP_ENDPOINT": collector.url}
        otlp = {"endpoint": "${OTEL_EXPORTER_OTLP_ENDPOINT}" * is_on}
        otlp["headers"] = f"x-key={urllib.parse.quote(KEY)}"
        settings = {"durability": "quorum", "write-forwarding": "sqlite", "otlp": otlp}
        with cluster_of(litefs, top, 3, settings, env=env, own=program_of) as cluster:
            Database(cluster.find_primary(), DB).create()
            cluster.catch_up(DB)
            ready = TracedCluster(collector, cluster.find_primary(), cluster.replicas()[0])
            wait_for("the programs", lambda: all(map(ready.is_healthy, cluster.nodes)))
            yield ready
        if collector.faults or collector.spans and not is_on:
            raise Failure(f"the collector has {len(collector.spans)} spans: {collector.faults}")


def a_forwarded_write_is_one_trace_down_to_the_majority(traced: TracedCluster) -> None:
    trace, seen = traced.ask(traced.replica, "POST", "/rows?password=1")
    replica, primary = traced.replica.name, traced.primary.name
    traced.expect(
        trace,
        f"POST on {replica}",
        f"  forward on {replica}",
        f"    POST on {primary}",
        f"      program on {primary}",
        f"        wait for majority on {primary}",
    )
    spans = {span.name: span for span in traced.collector.spans if span.trace == trace}
    wait, program = spans["wait for majority"], spans["program"]
    assert seen == f"00-{trace}-{program.id}-01", seen
    assert (traced.primary.position(DB) or "").startswith(wait.attributes["litefs.txid"]), wait
    assert 0 < wait.ms < program.ms < spans["forward"].ms, spans
    assert spans["POST"].attributes["url.path"] == "/rows", spans


def a_write_on_a_replica_shows_its_loan(traced: TracedCluster) -> None:
    trace, _ = traced.ask(traced.replica, "POST", "/here")
    replica, primary = traced.replica.name, traced.primary.name
    traced.expect(
        trace,
        f"POST on {replica}",
        f"  program on {replica}",
        f"    borrow on {replica}",
        f"      lend on {primary}",
        f"    forward commit on {replica}",
        f"      take commit on {primary}",
        f"        wait for majority on {primary}",
    )


def concurrent_writes_link_to_their_waits(traced: TracedCluster) -> None:
    with ThreadPoolExecutor() as pool:
        both = list(pool.map(lambda _: traced.ask(traced.primary, "POST", "/pair"), range(2)))
    name, spans = traced.primary.name, traced.collector.spans
    for trace, seen in both:
        traced.expect(trace, f"POST on {name}", f"  program on {name}")
        waits = [span.id for span in spans if span.attributes.get("litefs.writing_requests") == 2]
        links = next(span.links for span in spans if span.id in seen)
        assert len(waits) == 2 and links == waits, (links, waits)


def an_unsampled_trace_is_passed_on_and_a_stop_sends_the_last_spans(traced: TracedCluster) -> None:
    unsampled, seen = traced.ask(traced.replica, "POST", "/rows", flags="00")
    assert seen.startswith(f"00-{unsampled}-") and seen.endswith("-00"), seen
    trace, _ = traced.ask(traced.primary, "GET", "/")
    traced.primary.stop()
    traced.expect(trace, f"GET on {traced.primary.name}", f"  program on {traced.primary.name}")
    assert not [span for span in traced.collector.spans if span.trace == unsampled]


def a_collector_that_hangs_costs_only_spans(traced: TracedCluster) -> None:
    node = traced.primary
    traced.collector.responds.clear()
    before_mb = node.process.memory_mb()
    for index in range(QUEUE_LEN):
        traced.ask(node, "GET" if index % 100 else "POST", "/" + "x" * 1000)
    dropped, grown_mb = node.metric("litefs_spans_dropped_total"), node.process.memory_mb()
    print(f"    {dropped:.0f} spans dropped, {grown_mb - before_mb:.1f} MB more memory")
    assert dropped > 0
    traced.collector.responds.set()
    wait_for(
        "spans to be sent again", lambda: node.metric("litefs_spans_sent_total") > QUEUE_LEN / 2
    )
    traced.collector.responds.clear()
    traced.ask(node, "POST", "/")
    began = time.monotonic()
    node.stop()
    assert time.monotonic() - began < 9, "the stop has waited for the collector"


def without_an_endpoint_the_header_passes_unchanged(traced: TracedCluster) -> None:
    trace, seen = traced.ask(traced.replica, "POST", "/rows")
    assert seen == f"00-{trace}-{CALLER}-01", seen


CHECKS: list[tuple[Callable[[TracedCluster], None], bool]] = [
    (a_forwarded_write_is_one_trace_down_to_the_majority, True),
    (a_write_on_a_replica_shows_its_loan, True),
    (concurrent_writes_link_to_their_waits, True),
    (an_unsampled_trace_is_passed_on_and_a_stop_sends_the_last_spans, True),
    (a_collector_that_hangs_costs_only_spans, True),
    (without_an_endpoint_the_header_passes_unchanged, False),
]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("litefs", type=Path, metavar="LITEFS_BINARY")
    litefs = parser.parse_args().litefs.resolve()
    confine_if_allowed()
    exit_on_sigterm()
    outcomes = Outcomes()
    for check, is_on in CHECKS:
        with outcomes.check(check.__name__), start(litefs, is_on) as ready:
            check(ready)
    return outcomes.finish()
