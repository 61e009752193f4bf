"""Reads what litefs uses in a container, and decides whether that levels off."""

import shutil
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import NamedTuple

from litefs_tools.harness.errors import expect

from .site import Site

BLOCK_BYTES = 4096


class Usage(NamedTuple):
    memory_mb: float  # anonymous
    descriptors: float
    disk_mb: float  # without the block that each upload takes

    def __str__(self) -> str:
        return f"{self.memory_mb:.1f} MB, {self.descriptors:.0f} fds, {self.disk_mb:.1f} MB of disk"


# A figure has levelled off if it grows by at most a tenth and this much. Both are chosen.
NOISE = Usage(1, 4, 2)


def usage_of(site: Site, node: str, upload_count: int) -> Usage:
    """Fails if the container has ended, or if the kernel has killed one of its processes."""
    expect(site.running[node].poll() is None, f"the container of {node} has ended")
    root = Path("/proc", site.engine.podman("inspect", "--format={{.State.Pid}}", node), "root")
    # Versions 1 and 2 of control groups (Linux's cgroup-v1/memory.rst and cgroup-v2.rst)
    files = [root / "sys/fs/cgroup" / it for it in ("memory/memory.oom_control", "memory.events")]
    events = "".join(it.read_text() for it in files if it.exists())
    expect("oom_kill 0" in events.splitlines(), f"the kills for memory on {node}: {events!r}")
    daemon, descriptors = root / "proc/1", 0
    kib = int((daemon / "status").read_text().partition("RssAnon:")[2].split()[0])
    # The first thread may have a small table of its own (fuse/src/cache/holder.rs).
    for thread in (daemon / "task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):  # the thread has ended
            descriptors = max(descriptors, len(list((thread / "fd").iterdir())))
    disk = shutil.disk_usage(site.home / node).used - upload_count * BLOCK_BYTES
    return Usage(kib * 1024 / 1e6, descriptors, disk / 1e6)


def expect_no_growth(earlier: Sequence[list[Usage]], later: Sequence[list[Usage]]) -> str:
    """Compares the medians of two periods. A sample has the usage of each node.

    The primary uses most, and its role moves. So nodes are compared by rank, not by name.
    """
    lines, grown = [], []
    for index, name in enumerate(Usage._fields):
        for rank, pick in ("most", max), ("least", min):
            old, new = (
                median(pick(it[index] for it in sample) for sample in period)
                for period in (earlier, later)
            )
            lines.append(f"{rank} {name} {old:.1f}, then {new:.1f}")
            if new > 1.1 * old + NOISE[index]:
                grown.append(lines[-1])
    expect(not grown, f"these still grow: {'; '.join(grown)}")
    return "; ".join(lines)
