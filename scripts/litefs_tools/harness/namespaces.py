"""Gives a script its own mounts, and a network that reaches no other host."""

import os
import sys

from .commands import attempt, run


def is_confined() -> bool:
    return os.environ.get("CHECK_CONFINED_PID") == str(os.getpid())


def confine(*emptied: str, keeps_network: bool = False) -> None:
    """Restarts the script with its own mounts and network. Each `emptied` folder gets a tmpfs."""
    if not is_confined():
        os.environ["CHECK_CONFINED_PID"] = str(os.getpid())
        flags = ["--mount"] if keeps_network else ["--mount", "--net"]
        os.execvp("unshare", ["unshare", *flags, sys.executable, *sys.orig_argv[1:]])
    if not keeps_network:
        run("ip", "link", "set", "lo", "up")
    for folder in emptied:
        run("mount", "-t", "tmpfs", "tmpfs", folder)


def confine_if_allowed() -> None:
    probe = ["unshare", "--mount", "--net", "ip", "link", "set", "lo", "up"]
    if is_confined() or attempt(*probe).returncode == 0:
        confine()
