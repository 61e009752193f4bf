"""Deploys good and bad releases of Django and of Node with knex, in containers in three regions.

It then takes applications from `litefs dev` to such containers, and names none of their paths.
It uses the files of `litefs init`. It needs root, Podman, and the program `wan` beside litefs.
The logs stay in target/deploys. The last line is "N passed, N failed, N skipped".
"""

import argparse
import os
import random
import shutil
from collections.abc import Callable
from pathlib import Path

from litefs_tools.harness.checks import Outcomes, exit_on_sigterm, skip_all
from litefs_tools.harness.distance import Network
from litefs_tools.harness.errors import Skip
from litefs_tools.harness.namespaces import confine
from litefs_tools.harness.paths import TOP
from litefs_tools.harness.processes import scratch

from . import endurance, first_tries, headline, large, small, upgrade
from .apps import APPS
from .site import PATHS, REGIONS, Engine, Site
from .steps import Steps
from .strangers import STRANGERS

Step = Callable[[Steps], str | None]
EVERYWHERE = f"--regions={','.join(REGIONS)}"
COMMON: list[Step] = [
    Steps.a_new_schema_and_converted_uploads,
    Steps.a_migration_fails_half_way,
    Steps.a_release_migrates_and_crashes,
    Steps.a_release_responds_only_with_500,
    Steps.no_migration_beside_an_open_stream,
]
# The app, the flags of init, and the steps after the first start.
CLUSTERS: dict[str, tuple[str, list[str], list[Step]]] = {
    "django": ("django", [EVERYWHERE], [*COMMON, Steps.a_long_migration, Steps.all_start_at_once]),
    "knex": (
        "knex",
        [EVERYWHERE, "--runs-on=all"],
        [*COMMON, Steps.a_rollback, Steps.an_old_machine_wakes],
    ),
    "primary-only": ("knex", [EVERYWHERE, "--runs-on=primary"], COMMON[:1]),
    "one-machine": ("django", ["--regions=iad"], [Steps.all_get_a_new_schema_at_once]),
}


def check(name: str, engine: Engine, options: argparse.Namespace, outcomes: Outcomes) -> None:
    """Runs each step as a check. The first failure ends the cluster."""
    (app, flags, steps), logs = CLUSTERS[name], TOP / "target/deploys" / name
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir(parents=True)
    network = Network(engine.litefs.with_name("wan"), REGIONS, logs / "wan.log")
    with network.process:
        site = Site(engine, network, APPS[app], [*PATHS, *flags], logs)
        if options.slack:
            site.lengthen_lease()
        state = Steps(site, random.Random(f"{options.seed}{name}"), options.slack, options.gap)
        failed_count = outcomes["failed"]
        try:
            for step in [Steps.all_start_at_once, *steps]:
                with outcomes.check(f"{name}: {step.__name__}") as figures:
                    if outcomes["failed"] > failed_count:
                        raise Skip("an earlier step has failed")
                    figures.append(step(state) or "")
                    state.visitors.audit()
        finally:
            site.stop(*site.nodes)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("litefs", type=Path)
    parser.add_argument(
        "--only", choices=[*CLUSTERS, *STRANGERS], action="append", help="run this cluster"
    )
    seed = os.environ.get("LITEFS_NIGHTLY", "1")
    parser.add_argument("--seed", default=seed, help="chooses the nodes' order, and the gaps")
    slack = "for a busy machine: seconds to add to each limit; also sets a lease of 10 s"
    parser.add_argument("--slack", type=float, default=0, help=slack)
    parser.add_argument("--gap", type=float, default=2, help="the most seconds between machines")
    endure = "run small machines in six regions for so long instead, with sleeps and faults"
    parser.add_argument("--endure", type=float, metavar="MINUTES", help=endure)
    parser.add_argument("--figures", action="store_true", help="measure the README's table instead")
    capped = "deploy Django on a sixteenth of a core instead; needs an optimised build"
    parser.add_argument("--small", action="store_true", help=capped)
    older = "upgrade clusters that this older litefs has made instead"
    parser.add_argument("--upgrade-from", type=Path, metavar="OLD", help=older)
    sized = "measure deploys with a database of this size (2000), and with a hundredth, instead"
    parser.add_argument("--large", type=int, nargs="?", const=2000, metavar="MB", help=sized)
    parser.add_argument("--rounds", type=int, default=3, help="how often --large makes each deploy")
    options, outcomes = parser.parse_args(), Outcomes()
    if options.upgrade_from and not {*APPS}.issuperset(options.only or []):
        parser.error(f"with --upgrade-from, --only takes {' or '.join(APPS)}")
    has_tools = all(map(shutil.which, ["podman", "runc", "micromamba", "npm", "/usr/bin/node"]))
    if os.geteuid() != 0 or not has_tools:
        return skip_all("needs root, podman, runc, micromamba, npm and /usr/bin/node")
    confine("/dev/shm", keeps_network=True)
    exit_on_sigterm()
    with scratch() as top:
        engine = Engine(top, options.litefs.resolve())
        if options.figures:
            return headline.check(engine, options.seed).finish()
        if options.small:
            return small.check(engine, options.seed).finish()
        if options.large:
            rounds, has_slack = max(1, options.rounds), bool(options.slack)
            return large.check(engine, options.large, rounds, options.seed, has_slack).finish()
        if options.upgrade_from:
            old, apps = options.upgrade_from.resolve(), options.only or [*APPS]
            return upgrade.check(
                engine, old, apps, options.seed, options.slack, options.gap
            ).finish()
        if options.endure is not None:
            seconds = 60 * options.endure
            return endurance.check(
                engine, seconds, options.seed, options.slack, options.gap
            ).finish()
        for name in options.only or [*CLUSTERS, *STRANGERS]:
            if name in STRANGERS:
                with outcomes.check(f"{name}: a first try"):
                    first_tries.check(name, engine, bool(options.slack))
            else:
                check(name, engine, options, outcomes)
    return outcomes.finish()
