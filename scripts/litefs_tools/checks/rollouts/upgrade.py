"""Upgrades a cluster that an older litefs made, as docs/operate/operations.md#upgrade says.

Each node first gets the new version with the old files, and then the files of the new `init`.
A deploy with a migration follows. Visitors read, write and upload during each rollout.
"""

import json
import random
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from litefs_tools.harness.checks import Outcomes
from litefs_tools.harness.distance import Network
from litefs_tools.harness.errors import Failure, Skip, expect
from litefs_tools.harness.install import run
from litefs_tools.harness.paths import TOP
from litefs_tools.harness.waiting import PATIENCE, wait_for

from .apps import APPS, Release
from .site import PATHS, REGIONS, Engine, Site
from .steps import WRITE_SECONDS, Steps
from .visitors import Visit

PAUSE = 0.1  # seconds between two visitors, so that several meet each handoff


class Upgrade(Steps):
    """`Engine.litefs` is the version that the next image gets."""

    def order(self) -> list[str]:
        """The primary comes last."""
        primary = self.site.primary()
        return sorted(super().order(), key=lambda it: it == primary)

    def status(self, node: str) -> Any:
        code, text = self.site.request(node, "/v1/status?only=node", port=20202)
        expect(code == 200, f"{node} responds with {code}: {text}")
        return json.loads(text)

    def await_voters(self) -> None:
        def all_vote() -> bool:
            return len(self.status(self.site.primary())["voters"]) == len(self.site.nodes)

        wait_for("all nodes to vote", all_vote, PATIENCE, pause=0.2, despite=Failure)

    def replace(self, node: str, release: Release) -> float:
        self.await_voters()
        return super().replace(node, release)

    def audit(self) -> str:
        version = run(self.site.engine.litefs, "--version").split()[-1]
        versions = [self.status(it)["version"] for it in self.site.nodes]
        expect({*versions} == {version}, f"the nodes run {versions}, and not {version}")
        self.visitors.audit()
        return f"{len(self.visitors.words)} rows and uploads on each node of {version}"

    def init_again(self) -> None:
        self.site.restore_lease()  # `init` would keep an edited litefs.yml
        self.site.init()
        config = (self.site.project / "litefs.yml").read_text()
        expect("\ndeploy:" in config, f"litefs.yml has no section deploy:\n{config}")
        expect(not [*self.site.project.rglob("*.new")], "init has left files to merge")
        if self.slack:
            self.site.lengthen_lease()


def upgrade(name: str, state: Upgrade, new: Path, outcomes: Outcomes) -> None:
    """Requests are a check of their own, so that the audits go on after a failed request."""
    site, is_intact = state.site, False
    with outcomes.check(f"{name}: the old version starts") as figures:
        state.all_start_at_once()
        figures.append(state.audit())
        is_intact = True
    for step, prepare, release in [
        ("the new version, old files", lambda: site.engine.install(new), Release("upgraded")),
        ("the new files", state.init_again, Release("refiled")),
        ("a migration", lambda: None, site.release.then("reshaped", "reshape")),
    ]:
        visits, start = list[Visit](), 0.0
        with outcomes.check(f"{name}: {step}: nothing is lost") as figures:
            if not is_intact:
                raise Skip("an earlier step has failed")
            is_intact = False
            prepare()
            visits, start = state.roll(release)
            failed = [it for it in visits if it.status != 200]
            with (site.logs / "failed-requests.txt").open("a") as log:
                log.writelines(f"{step}: {it}\n" for it in failed)
            state.visitors.settle({it.word for it in failed if it.word})
            figures.append(state.audit())
            is_intact = True
        if visits:
            with outcomes.check(f"{name}: {step}: no request fails") as figures:
                figures.append(state.judge(visits, start + WRITE_SECONDS))


def check(
    engine: Engine, old: Path, apps: Sequence[str], seed: str, slack: float, gap: float
) -> Outcomes:
    new, outcomes = engine.litefs, Outcomes()
    for app in apps:
        logs = TOP / f"target/deploys/upgrade-{app}"
        shutil.rmtree(logs, ignore_errors=True)
        logs.mkdir(parents=True)
        engine.install(old)
        network = Network(new.with_name("wan"), REGIONS, logs / "wan.log")
        with network.process:
            flags = [*PATHS, f"--regions={','.join(REGIONS)}"]
            site = Site(engine, network, APPS[app], flags, logs)
            if slack:
                site.lengthen_lease()
            try:
                state = Upgrade(site, random.Random(f"{seed}{app}"), slack, gap)
                state.visitors.pause = PAUSE
                upgrade(logs.name, state, new, outcomes)
            finally:
                site.stop(*site.nodes)
    return outcomes
