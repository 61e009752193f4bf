"""Unmodified applications behind the proxies of three nodes.

A person logs in once, and then writes, uploads and reads back. The person repeats no request, so
one error, one lost login or one missing write fails a case.
"""

import contextlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.client import HTTPException
from pathlib import Path

from ..cluster import Cluster, Setup, get, wait_until
from ..install import Failed
from ..tally import Tally
from .application import Application, Item
from .browser import Browser
from .datasette import Datasette
from .fossil import Fossil
from .gitea import Gitea
from .s3 import S3
from .synapse import Synapse
from .wagtail import Wagtail

APPLICATIONS: dict[str, type[Application]] = {
    "datasette": Datasette,
    "fossil": Fossil,
    "gitea": Gitea,
    "synapse": Synapse,
    "wagtail": Wagtail,
}
# Seconds that an answer may take while the primary stays. A wait for a busy timeout takes longer.
NOTICED = 9


class Visit:
    def __init__(self, application: Application, cluster: Cluster) -> None:
        self.application, self.cluster, self.browser = application, cluster, application.browser
        self.items: list[Item] = []
        self.differences: list[str] = []
        self.case_count = 0
        self.phase = "at first"

    def run(self) -> None:
        self.wait_until_healthy()
        self.browser.node = self.cluster.by_role()[1]
        self.application.log_in()
        self.work()
        self.check_durations(0)

        self.phase = "during a handoff"
        with ThreadPoolExecutor() as pool:
            handoff = pool.submit(self.cluster.handoff, self.cluster.by_role()[1])
            self.work()
            handoff.result()
        self.phase = "after the handoff"
        self.work()

        self.phase = "after the kill"
        primary = self.cluster.by_role()[0]
        primary.kill()
        self.work()

        self.phase = "after the restart"
        primary.start()
        self.wait_until_healthy()
        request_count = len(self.browser.durations)
        self.work()
        self.check_durations(request_count)

    def check_durations(self, first_index: int) -> None:
        with self.case():
            if (slowest := max(self.browser.durations[first_index:])) > NOTICED:
                raise Failed(f"an answer took {slowest:.1f} s")

    def wait_until_healthy(self) -> None:
        self.cluster.wait_until_ready()
        for node in self.cluster.nodes:
            url = f"http://127.0.0.1:{node.proxy_port}/litefs/health"
            wait_until(f"node {node.name} is healthy: see {node.log}", partial(get, url))

    def work(self) -> None:
        """Writes and uploads through each node, and reads all that was ever written."""
        older = list(self.items)
        for node in self.cluster.nodes:
            for create in (self.application.write, self.application.upload):
                if node.is_running():
                    self.browser.node = node
                    with self.case():
                        self.items.append(create(f"item{self.case_count:04}"))
                        self.read(self.items[-1])
        for item in older:
            self.read(item)

    def read(self, item: Item) -> None:
        for node in self.cluster.nodes:
            if node.is_running():
                self.browser.node = node
                with self.case():
                    if item.content not in self.browser.get(item.path).body:
                        raise Failed(f"{item.path} lacks what was written")

    @contextlib.contextmanager
    def case(self) -> Iterator[None]:
        self.case_count += 1
        try:
            yield
        except (Failed, OSError, HTTPException) as error:
            self.differences.append(f"{self.phase}, node {self.browser.node.name}: {error}")


def check(setup: Setup, top: Path, names: list[str], tally: Tally) -> None:
    for name in names:
        cluster, s3 = Cluster(setup, top / name), S3()
        application = APPLICATIONS[name](top / name, Browser(cluster.nodes[0]), s3)
        try:
            application.install()
        except Failed as error:
            tally.skip(name, error)
            continue
        visit = Visit(application, cluster)
        with visit.case(), s3.running() if application.uses_s3 else contextlib.nullcontext():
            for node in cluster.nodes:
                application.configure(node)
            with cluster.running(application.mount_keys):
                application.create(cluster.by_role()[0])
            with cluster.running(application.keys):
                visit.run()
        subject = f"{name} (slowest answer {max(application.browser.durations, default=0):.1f} s)"
        tally.add(subject, visit.case_count, visit.differences)
