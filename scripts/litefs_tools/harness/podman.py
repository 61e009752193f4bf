"""The command line of a Podman that shares nothing with this machine's containers."""

from pathlib import Path
from typing import Any

LIMITS = ["--ulimit=nofile=4096:4096", "--ulimit=nproc=4096:4096"]


def podman_command(folder: str) -> list[str]:
    """Keeps images and networks in `folder`. The caller needs its own /run: see `confine`."""
    store = Path(folder).resolve()
    return [
        *["podman", f"--root={store}", "--runroot=/run/containers", "--storage-driver=vfs"],
        *["--runtime=runc", "--cgroup-manager=cgroupfs", "--events-backend=none"],
        *["--network-backend=netavark", f"--network-config-dir={store}/networks"],
    ]


def service_flags(service: dict[str, Any]) -> list[str]:
    """Returns the flags for the environment and the privileges of a service of Compose."""
    return [
        *[f"--env={key}={value}" for key, value in service["environment"].items()],
        *[f"--device={device['source']}" for device in service["devices"]],
        *[f"--cap-add={capability}" for capability in service["cap_add"]],
        *[f"--security-opt={option}" for option in service["security_opt"]],
    ]
