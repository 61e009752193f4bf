"""Gives each node a small machine: control groups with caps, and a volume of its own."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from .commands import run
from .errors import Failure
from .processes import is_mounted
from .waiting import LONG_PATIENCE, SHORT_PAUSE, wait_for

GROUPS = Path("/sys/fs/cgroup")
# The first argument is the file that takes the process into a control group.
ENTER = ["sh", "-c", 'echo $$ >"$0" && exec "$@"']
# Fly.io gives a shared CPU 5 ms in every 80 (fly.io/docs/machines/cpu-performance).
PERIOD_US = 80_000


@dataclass(frozen=True)
class Machine:
    memory_mb: int
    # Without it, the node's data is on the disk of the benchmarks.
    volume_mb: int | None = None
    core_share: float | None = None

    def make(self, home: Path) -> None:
        """Makes the control group of the node in `home`, and mounts its volume."""
        if os.getuid() != 0:
            raise Failure("control groups and volumes need root")
        group = group_of(home)
        try:
            group.mkdir()
            is_v2 = (group / "memory.max").exists()
            limit = group / ("memory.max" if is_v2 else "memory.limit_in_bytes")
            limit.write_text(str(self.memory_mb * 10**6))
            if self.core_share:
                limit_cpu(group_of(home, "cpu"), round(self.core_share * PERIOD_US))
        except OSError as error:
            raise Failure(f"cannot make a control group with caps: {error}") from error
        if self.volume_mb:
            image, data = home / "volume.img", home / "data"
            data.mkdir()
            subprocess.run(["truncate", "-s", f"{self.volume_mb}MB", image], check=True)
            subprocess.run(["mkfs.ext4", "-q", image], check=True)
            subprocess.run(["mount", "-o", "loop", image, data], check=True)

    def command(self, home: Path) -> list[str]:
        """Returns the words that run the rest of a command on this machine."""
        entries = ([*ENTER, str(group / "cgroup.procs")] for group in groups_of(home))
        words = [word for entry in entries for word in entry]
        if self.core_share:
            # One core takes the whole quota of a period, and threads on another would starve
            # (`sched_cfs_bandwidth_slice_us` in Linux's sched-bwc.rst). Such a machine has one.
            cores = sorted(os.sched_getaffinity(0))
            words += ["taskset", "-c", str(cores[home.name.encode()[-1] % len(cores)])]
        return words

    def remove(self, home: Path) -> None:
        for group in groups_of(home):
            wait_for(
                "the node's processes to end",
                partial(is_empty, group),
                LONG_PATIENCE,
                pause=SHORT_PAUSE,
            )
            group.rmdir()
        if is_mounted(home / "data"):
            subprocess.run(["umount", "--lazy", home / "data"], check=True)


def is_empty(group: Path) -> bool:
    return not (group / "cgroup.procs").read_text()


def limit_cpu(group: Path, quota_us: int) -> None:
    group.mkdir(exist_ok=True)
    if (group / "cpu.max").exists():
        (group / "cpu.max").write_text(f"{quota_us} {PERIOD_US}")
    else:
        (group / "cpu.cfs_period_us").write_text(str(PERIOD_US))
        (group / "cpu.cfs_quota_us").write_text(str(quota_us))


def group_of(home: Path, controller: str = "memory") -> Path:
    """Version 1 of control groups has a tree for each controller."""
    top = GROUPS / controller if (GROUPS / controller).is_dir() else GROUPS
    return top / f"{home.parent.name}.{home.name}"


def groups_of(home: Path) -> set[Path]:
    return {group for group in (group_of(home), group_of(home, "cpu")) if group.exists()}


@contextmanager
def mounted(path: Path, *source: object) -> Iterator[Path]:
    """Mounts a file system. `source` is the arguments of `mount` before the path."""
    path.mkdir(parents=True, exist_ok=True)
    run("mount", *source, path)
    try:
        yield path
    finally:
        run("umount", "--lazy", path)
