"""Finds the programs that `make bench` builds or installs, and compiles those in C."""

import os
import subprocess
from pathlib import Path

from .errors import Failure
from .paths import BENCHES, TARGET

HYPER_FLOOR = TARGET / "hyper-floor/release/hyper-floor"
HIQLITE = TARGET / "hiqlite/release/hiqlite-node"


def need(program: Path) -> Path:
    if not os.access(program, os.X_OK):
        raise Failure(f"{program} is missing; run: make bench")
    return program


def compiled(name: str, *flags: str) -> Path:
    """Compiles benches/NAME.c, unless the program is newer than its sources."""
    source, program = BENCHES / f"{name}.c", TARGET / "bench" / name
    changed = max(path.stat().st_mtime for path in [source, *BENCHES.glob("*.h")])
    if not program.exists() or program.stat().st_mtime < changed:
        program.parent.mkdir(parents=True, exist_ok=True)
        if subprocess.run(["cc", "-O2", "-pthread", "-o", program, source, *flags]).returncode:
            raise Failure(f"cannot compile {source}; run: make bench")
    return program


def output(*command: object) -> str:
    return subprocess.check_output([str(word) for word in command], text=True).strip()
