"""Runs the checks of a script, and prints their outcomes in the form that scripts/test reads."""

import os
import shutil
import signal
import sys
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from .commands import attempt, run
from .processes import Failure, wait

PATIENCE = 90  # seconds


class Skip(Exception):
    """This machine lacks something that the check needs."""


class Outcomes(Counter[str]):
    """Counts the checks that have `passed`, have `failed` or were `skipped`."""

    @contextmanager
    def check(self, name: str) -> Iterator[list[str]]:
        """Runs a block as one check, and takes its error. The block may add figures to the list."""
        began, figures = time.monotonic(), list[str]()
        try:
            yield figures
            outcome, detail = "passed", "".join(f": {it}" for it in figures if it)
        except Skip as reason:
            outcome, detail = "skipped", f": {reason}"
        except Exception as error:
            frames = traceback.extract_tb(error.__traceback__)[1:7]
            places = " ".join(f"{Path(it.filename).name}:{it.lineno}" for it in frames)
            said = "".join(traceback.format_exception_only(error))
            said = said.removeprefix(f"{Failure.__module__}.Failure: ")
            outcome, detail = "failed", f"\n{said}at {places}".replace("\n", "\n    ")
        self[outcome] += 1
        took = time.monotonic() - began
        print(f"{outcome}: {name.replace('_', ' ')} ({took:.0f} s){detail}", flush=True)

    def finish(self) -> int:
        """Prints the script's last line, and returns its exit code."""
        print(", ".join(f"{self[it]} {it}" for it in ("passed", "failed", "skipped")))
        return int(self["failed"] > 0)


def skip_all(reason: str, count: int = 1) -> int:
    print(f"skipped: {reason}")
    return Outcomes(skipped=count).finish()


def why_no_mount() -> str | None:
    can_mount = os.getuid() == 0 and os.path.exists("/dev/fuse")
    return None if can_mount else "mounting needs root and /dev/fuse"


def expect(holds: object, otherwise: object) -> None:
    if not holds:
        raise Failure(otherwise)


def need(*tools: str) -> None:
    if missing := [tool for tool in tools if not shutil.which(tool)]:
        raise Skip(f"needs {', '.join(missing)}")


def need_root() -> None:
    if os.geteuid() != 0:
        raise Skip("needs root")


def until(what: str, is_so: Callable[[], object], patience: float = PATIENCE) -> None:
    wait(what, is_so, 0.05, patience)


def retry(what: str, holds: Callable[[], object], pause: float, patience: float) -> None:
    """Waits for a condition that may raise a `Failure` until it holds."""
    last_error = ""

    def is_so() -> object:
        nonlocal last_error
        try:
            return holds()
        except Failure as error:
            last_error = str(error)
        return False

    try:
        wait(what, is_so, pause, patience)
    except Failure as error:
        raise Failure(f"{error}\n{last_error}") from None


def exit_on_sigterm() -> None:
    """Makes SIGTERM leave each `with`, so that no node stays behind."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))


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
