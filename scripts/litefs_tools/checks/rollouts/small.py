"""Deploys Django on machines of 256 MB and a sixteenth of a core. No request may fail."""

import random
import shutil

from litefs_tools.harness.checks import Outcomes
from litefs_tools.harness.distance import Network
from litefs_tools.harness.paths import TOP

from .apps import APPS
from .site import PATHS, REGIONS, Engine, Site
from .steps import Steps

# The quota of Fly.io's shared-cpu-1x without its burst (fly.io/docs/machines/cpu-performance).
CAPS = ["--memory=256m", "--cpu-period=80000", "--cpu-quota=5000"]
PAUSE = 2  # seconds between two visitors, who each read and upload
CLIENT_TIMEOUT = 60
RELEASES = {"code only": (), "a new schema": ("rebuild",)}


def check(engine: Engine, seed: str) -> Outcomes:
    logs, outcomes = TOP / "target/deploys/small", Outcomes()
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir(parents=True)
    network = Network(engine.litefs.with_name("wan"), REGIONS, logs / "wan.log")
    with network.process:
        flags = [*PATHS, f"--regions={','.join(REGIONS)}"]
        site = Site(engine, network, APPS["django"], flags, logs)
        steps = Steps(site, random.Random(seed), slack=0, gap=2)
        site.caps, steps.visitors.pause = CAPS, PAUSE
        try:
            steps.all_start_at_once()
            steps.visitors.audit()
            for no, (title, migrations) in enumerate(RELEASES.items(), 2):
                with outcomes.check(f"small: {title}") as figures:
                    visits, _ = steps.roll(site.release.then(f"v{no}", *migrations))
                    steps.visitors.settle({it.word for it in visits if it.status != 200} - {""})
                    steps.visitors.audit()
                    figures.append(steps.judge(visits, CLIENT_TIMEOUT))
        finally:
            site.stop(*site.nodes)
    return outcomes
