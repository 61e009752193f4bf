"""The deploys, each with what it must reach. Each step goes on with the cluster of the last."""

import random
import time
from collections.abc import Sequence
from contextlib import closing

from litefs_tools.harness.errors import Failure, expect
from litefs_tools.harness.waiting import wait_for

from .apps import SLOW_SECONDS, Release
from .site import Site
from .visitors import Visit, Visitors

WRITE_SECONDS = 2
RECOVERY_SECONDS = 5


class Steps:
    """`slack` is added to each limit of time. `gap` is the longest pause between two machines."""

    def __init__(self, site: Site, chance: random.Random, slack: float, gap: float) -> None:
        self.site, self.chance, self.slack, self.visitors = site, chance, slack, Visitors(site)
        self.former, self.gap = site.release, gap

    def order(self) -> list[str]:
        """A node with a failed release comes first, as on the platforms."""
        nodes = self.chance.sample(self.site.nodes, len(self.site.nodes))
        return sorted(nodes, key=lambda it: it in self.site.balanced)

    def replace(self, node: str, release: Release) -> float:
        """Returns the seconds from the start until the node is healthy."""
        self.site.stop(node)
        began = time.monotonic()
        self.site.start(node, release)
        self.site.await_health(node)
        return time.monotonic() - began

    def roll(self, release: Release) -> tuple[list[Visit], float]:
        """Also returns the seconds of the first node's start."""
        self.site.image(release)
        with self.visitors.coming() as visits:
            starts = []
            for node in self.order():
                time.sleep(self.chance.uniform(0, self.gap))
                starts.append(self.replace(node, release))
        self.former, self.site.release = self.site.release, release
        return visits, starts[0]

    def judge(self, visits: Sequence[Visit], limit: float, may_refuse: bool = False) -> str:
        refused = [it for it in visits if may_refuse and it.word and it.status == 503]
        failed = [it for it in visits if it.status != 200 and it not in refused]
        expect(not failed, f"{len(failed)} of {len(visits)} requests failed: {failed[:3]}")
        slowest = max((it for it in visits if it.word), key=lambda it: it.seconds)
        expect(slowest.seconds <= limit + self.slack, f"over {limit:.1f} s: {slowest}")
        counts = f"{len(visits)} requests, {len(refused)} refused"
        return f"{counts}, the slowest write took {slowest.seconds:.1f} s"

    def all_start_at_once(self) -> None:
        self.site.stop(*self.site.nodes)
        for node in self.site.nodes:
            self.site.start(node, self.site.release)
        for node in self.site.nodes:
            self.site.await_health(node)

    def all_get_a_new_schema_at_once(self) -> None:
        self.site.release = self.site.release.then("reshaped", "reshape")
        self.all_start_at_once()

    def no_migration_beside_an_open_stream(self) -> str:
        with closing(self.site.connect(self.site.primary())) as stream:
            headers = {"Host": "shop.test", "Connection": "Upgrade", "Upgrade": "websocket"}
            stream.request("GET", "/stream", headers=headers)
            with stream.getresponse() as response:
                expect(response.status in (101, 200), f"the stream got {response.status}")
                visits, _ = self.roll(self.site.release.then("plain"))
        # A write waits for the command, and for the role's way there and back.
        return self.judge(visits, 2 * WRITE_SECONDS + self.site.idle_migration_seconds())

    def a_rollback(self) -> str:
        visits, _ = self.roll(self.former)
        return self.judge(visits, WRITE_SECONDS)

    def a_new_schema_and_converted_uploads(self) -> str:
        visits, start = self.roll(self.site.release.then("reshaped", "reshape"))
        return self.judge(visits, start + WRITE_SECONDS)

    def a_long_migration(self) -> str:
        visits, start = self.roll(self.site.release.then("slow", "slow"))
        slowest = max((it for it in visits if not it.word), key=lambda it: it.seconds)
        expect(slowest.seconds < SLOW_SECONDS / 4, f"a read waited for the migration: {slowest}")
        return self.judge(visits, start + WRITE_SECONDS, may_refuse=True)

    def an_old_machine_wakes(self) -> None:
        """It sleeps through a deploy. Afterwards it gets the new release too."""
        site, old = self.site, self.site.release
        sleeper, *others = self.order()
        site.stop(*site.nodes)
        site.release = old.then("later", "later")
        for node in others:
            site.start(node, site.release)
        for node in others:
            site.await_health(node)
        self.replace(sleeper, old)
        self.visitors.audit()
        self.replace(sleeper, site.release)

    def try_bad(self, release: Release) -> tuple[list[Visit], float, float]:
        """Also returns the seconds until the rollout stops, and from then until a write."""
        site, node, began = self.site, self.order()[0], time.time()
        home = site.network.regions[0]
        site.image(release)
        migration = release.migrations[len(site.release.migrations)]
        run_count = site.migrated().count(migration)
        with self.visitors.coming() as visits:
            try:
                self.replace(node, release)
            except Failure as error:
                expect("has failed" in str(error), error)
            else:
                raise Failure(f"the rollout went on after {node}")
            verdict = time.time()
            wait_for(
                "a write", lambda: self.visitors.visit(home, True).status == 200, 60, pause=0.1
            )
            recovery = time.time() - verdict
        expect(site.migrated().count(migration) == run_count + 1, f"migrations: {site.migrated()}")
        return visits, verdict - began, recovery

    def fail(self, release: Release) -> str:
        visits, seconds, recovery = self.try_bad(release)
        expect(recovery <= RECOVERY_SECONDS + self.slack, f"no write for {recovery:.1f} s")
        said = self.judge(visits, seconds + RECOVERY_SECONDS, may_refuse=True)
        return f"{said}, a write {recovery:.1f} s after the rollout stopped"

    def a_migration_fails_half_way(self) -> str:
        return self.fail(self.site.release.then("half", "ruin", "throw"))

    def a_release_migrates_and_crashes(self) -> str:
        return self.fail(self.site.release.then("crashes", "ruin", flaw="crash"))

    def a_release_responds_only_with_500(self) -> str:
        return self.fail(self.site.release.then("broken", "ruin", flaw="500"))
