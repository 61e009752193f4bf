"""The README's figures: Django under Gunicorn, with the files of `litefs init`, in one run."""

import os
import random
import shutil
import signal
import time
from collections.abc import Sequence
from statistics import median

from litefs_tools.harness import report
from litefs_tools.harness.checks import Outcomes
from litefs_tools.harness.distance import Network
from litefs_tools.harness.errors import expect
from litefs_tools.harness.paths import TOP
from litefs_tools.harness.waiting import wait_for

from .apps import App, Release, django_files, django_packages
from .site import PATHS, REGIONS, Engine, Site
from .steps import Steps
from .usage import usage_of
from .visitors import Visit

COUNT, KILL_COUNT = 15, 3
QUIET = 1  # seconds before each timed request
PAGES = """
from django.db import connection
def comment(request):
    connection.cursor().execute("create table if not exists comments(body)")
    connection.cursor().execute("insert into comments values(%s)", [request.body[:16]])
    return http.HttpResponse()
def upload(request):
    pathlib.Path("uploads", str(time.time_ns())).write_bytes(request.body)
    return comment(request)
urlpatterns[:0] = [urls.path("comment", comment), urls.path("upload", upload)]
"""


def files(release: Release) -> dict[str, str]:
    plain = django_files(release)
    return {**plain, "shop/urls.py": plain["shop/urls.py"] + PAGES}


def show(seconds: float) -> str:
    """Keeps two digits."""
    return f"{float(f'{1000 * seconds:.2g}'):g} ms" if seconds < 1 else f"{seconds:.1f} s"


def timed(site: Site, node: str, path: str, size: int) -> float:
    # `http.client` sends a text as Latin-1.
    body = os.urandom(size).decode("latin-1")
    time.sleep(QUIET)
    began = time.monotonic()
    status, text = site.request(node, path, body)
    expect(status == 200, f"{path} in {node} got {status}: {text}")
    return time.monotonic() - began


def failover(state: Steps) -> float:
    """Returns the seconds from the kill of the primary's container until a write is confirmed."""
    site, node = state.site, state.site.primary()
    other = next(it for it in site.nodes if it != node)
    pid = int(site.engine.podman("inspect", "--format={{.State.Pid}}", node))
    began = time.monotonic()
    os.kill(pid, signal.SIGKILL)
    wait_for("a write", lambda: site.request(other, "/comment", "x")[0] == 200, 60, pause=0.02)
    seconds = time.monotonic() - began
    state.replace(node, site.release)
    time.sleep(20)  # Each kill meets a cluster at rest.
    return seconds


def slowest_write(visits: Sequence[Visit]) -> float:
    failed = [it for it in visits if it.status != 200]
    expect(not failed, f"{len(failed)} of {len(visits)} requests failed: {failed[:3]}")
    return max(it.seconds for it in visits if it.word)


def measure(site: Site, seed: str) -> None:
    state, home = Steps(site, random.Random(seed), 0, 2), site.nodes[0]
    state.all_start_at_once()
    if site.primary() != home:
        site.engine.podman("exec", home, "litefs", "promote")
    # A page runs on the primary until it is known not to write.
    for _ in range(2 * COUNT):
        timed(site, "sin", "/", 0)
    state.visitors.audit()
    trips = site.network.round_trips
    report.table("With the files of `litefs init`", "", "litefs", "one round trip")
    for name, node, path, size in [
        ("a page in sin", "sin", "/", 0),
        *((f"a write from {it}", it, "/comment", 16) for it in site.nodes),
        ("an upload of 2 MB from sin", "sin", "/upload", 2_000_000),
    ]:
        seconds = median(timed(site, node, path, size) for _ in range(COUNT))
        # A write at the home waits for the nearest other node.
        trip = trips[home, site.nodes[1] if node == home else node]
        report.row(name, show(seconds), f"{1000 * trip:.0f} ms" if size else "")
    expect(site.primary() == home, "the primary has lost its role")
    memory = max(usage_of(site, it, 0).memory_mb for it in site.nodes)
    gap = median(failover(state) for _ in range(KILL_COUNT))
    report.row("the next write after a kill of the primary", show(gap), "")
    for name, migrations in ("a deploy", ()), ("a deploy with a migration", ("reshape",)):
        visits, _ = state.roll(site.release.then(f"v{2 + len(migrations)}", *migrations))
        report.row(f"the slowest write in {name}", show(slowest_write(visits)), "")
        state.visitors.audit()
    report.row("the memory of the daemon on a node, without file caches", f"{memory:.0f} MB", "")


def check(engine: Engine, seed: str) -> Outcomes:
    logs, outcomes = TOP / "target/deploys/headline", Outcomes()
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir(parents=True)
    network = Network(engine.litefs.with_name("wan"), REGIONS, logs / "wan.log")
    with network.process, outcomes.check("the README's figures"):
        flags = [*PATHS, "--files=uploads", f"--regions={','.join(REGIONS)}"]
        site = Site(engine, network, App(django_packages, files), flags, logs)
        try:
            measure(site, seed)
        finally:
            site.stop(*site.nodes)
    return outcomes
