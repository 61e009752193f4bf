"""Runs the files of `litefs init` for long, on small machines in six regions.

The first third has deploys, sleeps, scaling and faults. A restart would hide a leak, so the rest
has no deploys or sleeps, and kills only one node. The other five must use no more at its end than
in its middle. An audit of all rows and uploads follows each step.
"""

import itertools
import random
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

from litefs_tools.harness.checks import Outcomes
from litefs_tools.harness.commands import run
from litefs_tools.harness.distance import Network
from litefs_tools.harness.errors import Skip, expect
from litefs_tools.harness.machines import PERIOD_US, mounted
from litefs_tools.harness.paths import TOP
from litefs_tools.harness.waiting import wait_for

from .apps import APPS
from .site import PATHS, Engine, Site
from .steps import Steps
from .usage import BLOCK_BYTES, Usage, expect_no_growth, usage_of
from .waking import WakingSite

REGIONS, ADDED = ["iad", "ord", "lhr", "fra", "sin", "syd"], ["sjc", "nrt"]
MORTAL, *LASTING = REGIONS
# The application and litefs share 256 MiB and a quarter of a core.
CAPS = ["--memory=256m", f"--cpu-period={PERIOD_US}", f"--cpu-quota={PERIOD_US // 4}"]
VOLUME = "1000MB"
# In seconds: between two visitors; of a calm or a fault; the longest wait for a write.
PAUSE, SPELL, PATIENCE = 1, 15, 30
IDLE = 20  # `sleep.after`, in seconds
RETENTION = 600  # the default of `data.retention`: a log grows for so many seconds


class Endurance(Steps):
    site: WakingSite

    def __init__(self, site: WakingSite, chance: random.Random, slack: float, gap: float) -> None:
        super().__init__(site, chance, PATIENCE + slack, gap)
        self.visitors.pause = PAUSE
        self.names = (f"v{no}" for no in itertools.count(2))
        self.samples: dict[float, list[Usage]] = {}

    def only_visitors(self) -> str:
        with self.visitors.coming() as visits:
            time.sleep(SPELL)
        return self.judge(visits, 0)

    def a_bad_release(self) -> str:
        flaw = self.chance.choice(["crash", "500"])
        return self.fail(self.site.release.then(next(self.names), "ruin", flaw=flaw))

    def a_good_release(self) -> str:
        return self.judge(*self.roll(self.site.release.then(next(self.names))))

    def all_sleep_until_a_visitor_comes(self) -> str:
        """No request may fail. After a deploy, the voters stay for three times `after`."""
        site, patience = self.site, 5 * IDLE + self.slack
        wait_for("all to sleep", lambda: all(map(site.is_asleep, REGIONS)), patience, pause=0.2)
        first = self.visitors.visit(self.chance.choice(REGIONS), True)
        with self.visitors.coming() as visits:
            time.sleep(SPELL)
        said = self.judge([first, *visits], 0)
        return f"{first.node} took the first write in {first.seconds:.1f} s, {said}"

    def a_release_that_sleeps_only_after_a_day(self) -> str:
        """Afterwards a node that ends fails the run."""
        self.site.let_sleep("24h")
        said = self.a_good_release()
        self.site.may_wake = False
        return said

    def two_machines_come_and_go(self) -> str:
        with ExitStack() as stack, self.visitors.coming() as visits:
            for node in ADDED:
                stack.enter_context(machine(self.site, node))
                self.replace(node, self.site.release)
            time.sleep(SPELL)
            self.site.stop(*ADDED)
        return self.judge(visits, 0)

    def the_primary_is_cut_off(self) -> str:
        return self.lose(self.site.primary(), is_killed=False)

    def a_region_is_cut_off(self) -> str:
        return self.lose(self.chance.choice(REGIONS), is_killed=False)

    def the_primary_is_killed(self) -> str:
        return self.lose(self.site.primary(), is_killed=True)

    def a_machine_is_killed(self) -> str:
        return self.lose(MORTAL, is_killed=True)

    def lose(self, node: str, is_killed: bool) -> str:
        """Requests may fail. But the other nodes must take writes, and the node must come back."""
        site, visitors = self.site, self.visitors
        with visitors.coming() as visits:
            time.sleep(self.chance.uniform(PAUSE, 3 * PAUSE))
            began = time.monotonic()
            if is_killed:
                site.engine.podman("kill", node)
            else:
                site.network.tell("isolate", node)
            site.balanced.remove(node)

            def takes_a_write() -> bool:
                visits.append(visitors.visit(node, True))
                return visits[-1].status == 200

            wait_for(f"a write without {node}", takes_a_write, self.slack, pause=0.1)
            gap = time.monotonic() - began
            time.sleep(SPELL)
            if is_killed:
                self.replace(node, site.release)
            else:
                site.network.tell("heal")
                site.await_health(node)
        failed = [it for it in visits if it.status != 200]
        visitors.settle({it.word for it in failed if it.word})
        return f"{node}, a write after {gap:.1f} s, {len(failed)} of {len(visits)} requests failed"

    def sample(self) -> str:
        site, count = self.site, len(self.visitors.words)
        for log in site.logs.glob("*.log"):
            expect(b"panicked" not in log.read_bytes(), f"{log} has a panic")
        usages = {node: usage_of(site, node, count) for node in sorted(site.balanced)}
        self.samples[time.monotonic()] = [usages[it] for it in LASTING if it in usages]
        with (site.logs / "usage.tsv").open("a") as table:
            for node, usage in usages.items():
                print(time.strftime("%T"), node, *usage, sep="\t", file=table)
        return f"at most {Usage(*map(max, *usages.values()))}"

    def levels_off(self, since: float) -> str:
        third = (time.monotonic() - since) / 3
        if third < RETENTION:
            raise Skip(f"needs {3 * RETENTION // 60} minutes after the last deploy")
        middle, last = (
            [it for at, it in self.samples.items() if (at - since) // third == no] for no in (1, 2)
        )
        return expect_no_growth(middle, last)


Step = Callable[[Endurance], str | None]
FIRST: list[Step] = [Steps.all_start_at_once, Steps.a_new_schema_and_converted_uploads]
WITH_DEPLOYS: list[Step] = [
    Endurance.the_primary_is_killed,
    Endurance.two_machines_come_and_go,
    Endurance.a_bad_release,
    Endurance.a_good_release,
    Endurance.all_sleep_until_a_visitor_comes,
    Endurance.all_sleep_until_a_visitor_comes,
]
WITHOUT_DEPLOYS: list[Step] = [
    Endurance.the_primary_is_cut_off,
    Endurance.two_machines_come_and_go,
    Endurance.a_region_is_cut_off,
    Endurance.a_machine_is_killed,
    Endurance.only_visitors,
]


@contextmanager
def machine(site: Site, node: str) -> Iterator[None]:
    """Gives a node an empty volume, and stops the node at the end."""
    image = site.home / f"{node}.img"
    run("truncate", "-s", VOLUME, image)
    run("mkfs.ext4", "-q", "-b", BLOCK_BYTES, image)
    with mounted(site.home / node, "-o", "loop", image) as volume:
        image.unlink()
        volume.chmod(0o700)
        try:
            yield
        finally:
            site.stop(node)


def repeat(state: Endurance, steps: list[Step], seconds: float, outcomes: Outcomes) -> None:
    """Runs whole rounds, and at least one. The first failure ends the run."""
    end = time.monotonic() + seconds
    for step in itertools.cycle(steps):
        if outcomes["failed"]:
            return
        with outcomes.check(step.__name__) as figures:
            figures.append(step(state) or "")
            state.visitors.audit()
            figures.append(state.sample())
        if step is steps[-1] and time.monotonic() >= end:
            return


def check(engine: Engine, seconds: float, seed: str, slack: float, gap: float) -> Outcomes:
    logs, hosts, outcomes = TOP / "target/deploys/endurance", [*REGIONS, *ADDED], Outcomes()
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir(parents=True)
    network = Network(engine.litefs.with_name("wan"), hosts, logs / "wan.log")
    with network.process, ExitStack() as stack:
        flags = [*PATHS, f"--regions={','.join(hosts)}", "--runs-on=all"]
        site = WakingSite(engine, network, APPS["knex"], flags, logs)
        site.let_sleep(f"{IDLE}s")
        stack.enter_context(site.taking_wakes())
        site.nodes, site.caps = REGIONS, CAPS
        if slack:
            site.lengthen_lease()
        for node in REGIONS:
            stack.enter_context(machine(site, node))
        stack.callback(site.stop, *REGIONS)  # at once, so that none waits for a successor
        state, began = Endurance(site, random.Random(seed), slack, gap), time.monotonic()
        repeat(state, FIRST, 0, outcomes)
        repeat(state, WITH_DEPLOYS, began + seconds / 3 - time.monotonic(), outcomes)
        repeat(state, [Endurance.a_release_that_sleeps_only_after_a_day], 0, outcomes)
        deployed = time.monotonic()
        repeat(state, WITHOUT_DEPLOYS, began + seconds - deployed, outcomes)
        with outcomes.check("memory, descriptors and disk level off") as figures:
            figures.append(state.levels_off(deployed))
    return outcomes
