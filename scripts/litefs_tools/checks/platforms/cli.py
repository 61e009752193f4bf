"""Runs the commands that `litefs init` prints on real platforms, while a visitor writes.

  compose      the Compose client, with Podman's service as its engine
  kubernetes   a control plane, a kubelet and containerd, with three pods on one worker
  engine-only  the manual's commands for a Mac: `dev` and `init` with only a container engine
  quick-start  the manual's quick start, with Compose

Each runs in a sandbox of its own, which needs root. apt and micromamba install the programs.
The logs stay in target/platforms. The last line is "N passed, N failed, N skipped".
"""

import argparse
import json
import os
import shutil
from pathlib import Path

from litefs_tools.harness.checks import Outcomes, exit_on_sigterm, need, skip_all, why_no_mount
from litefs_tools.harness.commands import run
from litefs_tools.harness.errors import expect
from litefs_tools.harness.paths import TARGET
from litefs_tools.harness.processes import scratch
from litefs_tools.harness.sandbox import furnish, run_sandboxed

from . import compose, engine_only, kubernetes, quick_start, tools
from .container_logs import keeping_logs
from .engine import start_engine
from .images import build_base
from .project import Project, packages
from .scenario import FIRST, Scenario
from .worker import EXPECTED_SETTINGS

PLATFORMS = {"compose": compose, "kubernetes": kubernetes}
PAGES = {"engine-only": engine_only.check, "quick-start": quick_start.check}
NAMES = [*PLATFORMS, *PAGES]
LOGS = TARGET / "platforms"


def check_inside(name: str, top: Path, outcomes: Outcomes) -> None:
    litefs, logs = top / "litefs", LOGS / name
    furnish(top, logs)
    os.environ["PATH"] = ":".join([*map(str, tools.folders(name)), os.environ["PATH"]])
    with start_engine(logs), keeping_logs(logs):
        if name in PAGES:
            return PAGES[name](top, logs, litefs, outcomes)
        build_base(top / "base", litefs, packages())
        project = Project(top, logs)
        project.write(FIRST)
        project.init(litefs, *PLATFORMS[name].FLAGS)
        with PLATFORMS[name].platform(top, logs) as platform:
            outcomes.check_in_turn(name, Scenario(platform, project, logs).steps())


def machine_settings() -> dict[str, str]:
    """Returns the settings that the platforms would change outside a sandbox."""
    names = [*EXPECTED_SETTINGS, "kernel/hostname", "net/ipv4/ip_forward"]
    return {name: Path("/proc/sys", name).read_text() for name in names}


def check(name: str, litefs: Path, outcomes: Outcomes) -> None:
    with outcomes.check(f"{name}: the platform starts and leaves nothing behind"):
        need("apt-get", "micromamba")
        tools.install_system()
        tools.folders(name)
        packages()
        quick_start.wheels()
        shutil.rmtree(LOGS / name, ignore_errors=True)
        (LOGS / name).mkdir(parents=True)
        settings = machine_settings()
        with scratch() as top:
            run("strip", "-o", top / "litefs", litefs)
            code = run_sandboxed(top, [litefs, name, "--inside", top])
            expect(code == 0, f"the sandbox ended with {code}")
            outcomes.update(json.loads((top / "outcomes.json").read_text()))
        expect(not top.exists(), f"{top} remains")
        expect(machine_settings() == settings, f"{settings} became {machine_settings()}")


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("litefs", type=Path, metavar="LITEFS")
    parser.add_argument("only", nargs="?", choices=NAMES)
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    options, outcomes = parser.parse_args(), Outcomes()
    if reason := why_no_mount():
        return skip_all(reason)
    exit_on_sigterm()
    if options.inside:
        check_inside(options.only, options.inside, outcomes)
        (options.inside / "outcomes.json").write_text(json.dumps(outcomes))
        return 0
    for name in [options.only] if options.only else NAMES:
        check(name, options.litefs.resolve(), outcomes)
    return outcomes.finish()
