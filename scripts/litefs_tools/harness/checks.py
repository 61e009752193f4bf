"""Runs the checks of a script, and prints their outcomes in the form that scripts/test reads."""

import os
import re
import shutil
import signal
import sys
import time
import traceback
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from .errors import Skip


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
            said = re.sub(r"^litefs_tools[\w.]+: ", "", said)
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


def need(*tools: str) -> None:
    if missing := [tool for tool in tools if not shutil.which(tool)]:
        raise Skip(f"needs {', '.join(missing)}")


def need_root() -> None:
    if os.geteuid() != 0:
        raise Skip("needs root")


def exit_on_sigterm() -> None:
    """Makes SIGTERM leave each `with`, so that no node stays behind."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
