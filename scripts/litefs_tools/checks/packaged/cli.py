"""Moves packaged applications with their volumes to three nodes, with `litefs init` alone.

Each application first gets data without litefs. `init` then gets no flag that describes it.
The data must outlast the first deploy, the kill of the primary and a second deploy.
The check needs root, Podman, and the program `wan` beside litefs. The logs stay in target/packaged,
with the project. The last line is "N passed, N failed, N skipped".
"""

import argparse
import os
import shutil
from collections.abc import Callable
from pathlib import Path

from litefs_tools.checks.rollouts.site import REGIONS, Containers, Engine
from litefs_tools.harness.checks import Outcomes, exit_on_sigterm, skip_all
from litefs_tools.harness.distance import Network
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.namespaces import confine
from litefs_tools.harness.paths import TARGET
from litefs_tools.harness.processes import scratch

from .bugsink import Bugsink
from .move import Move
from .ntfy import Ntfy
from .package import Package

PACKAGES: dict[str, Callable[[Path], Package]] = {"ntfy": Ntfy, "bugsink": Bugsink}
LOGS = TARGET / "packaged"


def check(name: str, engine: Engine, outcomes: Outcomes) -> None:
    logs, project = LOGS / name, engine.top / name / "shop"
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir(parents=True)
    project.mkdir(parents=True)
    app = PACKAGES[name](project)
    try:
        app.install()
    except (Failure, OSError) as error:
        return outcomes.add("skipped", f"{name} cannot be installed: {error}")
    network = Network(engine.litefs.with_name("wan"), REGIONS, logs / "wan.log")
    with network.process:
        site = Containers(engine, network, app.volumes(), logs)
        try:
            outcomes.check_in_turn(name, Move(app, site).steps())
        finally:
            site.stop(*site.running)
    # The next project has the same name, and must not find this one's volumes.
    engine.podman("volume", "prune", "--force")
    shutil.move(project, logs)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("litefs", type=Path)
    known = f"some of {', '.join(PACKAGES)}; the default is all"
    parser.add_argument("names", nargs="*", metavar="NAME", default=[*PACKAGES], help=known)
    options, outcomes = parser.parse_args(), Outcomes()
    if unknown := {*options.names} - {*PACKAGES}:
        parser.error(f"no application is named {', '.join(sorted(unknown))}")
    if os.geteuid() != 0 or not all(map(shutil.which, ["podman", "runc", "micromamba"])):
        return skip_all("needs root, podman, runc and micromamba")
    confine("/dev/shm", keeps_network=True)
    exit_on_sigterm()
    with scratch() as top:
        engine = Engine(top, options.litefs.resolve())
        for name in options.names:
            check(name, engine, outcomes)
    return outcomes.finish()
