"""Runs `litefs dev`, presses its keys, and reads what it prints."""

import os
import re
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from .errors import Failure
from .waiting import LONG_PATIENCE, wait_for

ROW = re.compile(r"(?m)^\d ([\w-]+) +([a-z]+)[^\d\n]*?(?:(\d+) ms away)? +http://\w+:(\d+)")


class Region(NamedTuple):
    is_primary: bool
    round_trip: float  # to the primary, in seconds
    port: int  # of the proxy


class Dev:
    def __init__(self, dev: subprocess.Popen[bytes], log: Path, directory: Path) -> None:
        self.dev, self.log, self.directory = dev, log, directory

    def said(self) -> str:
        return self.log.read_text(errors="replace")

    def press(self, key: str) -> None:
        assert self.dev.stdin
        self.dev.stdin.write(f"{key}\n".encode())
        self.dev.stdin.flush()

    def wait_for_line(
        self, start: str, count: int = 1, meanwhile: Callable[[], object] = lambda: None
    ) -> None:
        def has_line() -> bool:
            if self.dev.poll() is not None:
                last_lines = "\n".join(self.said().splitlines()[-10:])
                raise Failure(f"litefs dev ended with {self.dev.returncode}:\n{last_lines}")
            meanwhile()
            return self.said().count(f"\n{start}") >= count

        wait_for(f"the line {start!r} of litefs dev", has_line, LONG_PATIENCE, pause=0.1)

    def regions(self) -> dict[str, Region]:
        """Asks for the table of regions."""
        count = self.said().count("\nReady.")
        self.press("?")
        self.wait_for_line("Ready.", count + 1)
        return {
            name: Region(role == "primary", int(milliseconds or 0) / 1000, int(port))
            for name, role, milliseconds, port in ROW.findall(self.said())
        }

    def config(self, region: str) -> str:
        return (self.directory / ".nodes" / region / "litefs.yml").read_text()

    def has_loans(self) -> bool:
        """Returns whether a primary has lent a database, and not taken it back."""
        logs = "".join(it.read_text() for it in self.directory.glob(".nodes/*/log"))
        return logs.count("lent to another node") > logs.count("taken back from another node")

    def program_port(self, region: str) -> int:
        """Returns the port behind the proxy."""
        return int(re.findall(r"target: \S+:(\d+)", self.config(region))[0])


@contextmanager
def running_dev(
    command: Sequence[object],
    log: Path,
    directory: Path,
    project: Path | None = None,
    env: Mapping[str, str] | None = None,
) -> Iterator[Dev]:
    """Yields once all regions are ready. `directory` is the command's `--dir`."""
    words = [str(word) for word in command]
    with (
        log.open("w") as out,
        subprocess.Popen(
            words,
            cwd=project,
            env={**os.environ, **(env or {})},
            stdin=subprocess.PIPE,
            stdout=out,
            stderr=out,
        ) as child,
    ):
        try:
            dev = Dev(child, log, directory)
            dev.wait_for_line("Ready.")
            yield dev
        finally:
            child.terminate()
            child.wait()
