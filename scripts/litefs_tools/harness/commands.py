"""Runs commands to their end."""

import os
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from .errors import Failure

Done = subprocess.CompletedProcess[str]


def attempt(
    *command: object,
    cwd: str | Path | None = None,
    env: Mapping[str, str] | None = None,
    timeout: float | None = 600,
) -> Done:
    """Runs a command that may fail. `env` is added to its environment."""
    return subprocess.run(
        [str(word) for word in command],
        cwd=cwd,
        env={**os.environ, **(env or {})},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=timeout,
    )


def output(done: Done) -> str:
    """Returns the output of a command that must have succeeded."""
    if done.returncode:
        said = (done.stdout + done.stderr).strip()[-4000:]
        raise Failure(f"`{' '.join(done.args)}` ended with {done.returncode}: {said}")
    return done.stdout


def run(*command: object, **options: Any) -> str:
    """Returns the output of a command, which must succeed. The options are those of `attempt`."""
    return output(attempt(*command, **options))
