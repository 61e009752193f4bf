"""Gives each node a small machine: a control group with a memory cap, and a volume of its own."""

import os
import subprocess
from dataclasses import dataclass
from pathlib import Path

from .processes import Failure, is_mounted, wait

GROUPS = Path("/sys/fs/cgroup")
# The first argument is the file that takes the process into a control group.
ENTER = ["sh", "-c", 'echo $$ >"$0" && exec "$@"']


@dataclass(frozen=True)
class Machine:
    memory_mb: int
    # Without it, the node's data is on the disk of the benchmarks.
    volume_mb: int | None = None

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
        except OSError as error:
            raise Failure(f"cannot make a control group with a memory cap: {error}") from error
        if self.volume_mb:
            image, data = home / "volume.img", home / "data"
            data.mkdir()
            subprocess.run(["truncate", "-s", f"{self.volume_mb}MB", image], check=True)
            subprocess.run(["mkfs.ext4", "-q", image], check=True)
            subprocess.run(["mount", "-o", "loop", image, data], check=True)

    def command(self, home: Path) -> list[str]:
        """Returns the words that run the rest of a command on this machine."""
        return [*ENTER, str(group_of(home) / "cgroup.procs")]

    def remove(self, home: Path) -> None:
        group = group_of(home)
        if group.exists():
            wait("the node's processes to end", lambda: not (group / "cgroup.procs").read_text())
            group.rmdir()
        if is_mounted(home / "data"):
            subprocess.run(["umount", "--lazy", home / "data"], check=True)


def group_of(home: Path) -> Path:
    top = GROUPS / "memory" if (GROUPS / "memory").is_dir() else GROUPS
    return top / f"{home.parent.name}.{home.name}"
