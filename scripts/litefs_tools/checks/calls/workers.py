"""The workers, and how each language is installed.

A program in programs/ gets the arguments `NAME DATABASE PRAGMAS CLAIM HOST PORT`. It runs the
pragmas, and connects to the mail server. Then it repeats these steps, until one fails:

1. It runs `CLAIM` in a transaction, which returns the number of a job.
2. It sends the line `NAME NUMBER` on the open connection.
3. It waits for the response, which is an empty line.

Each worker has its own process and database. In a shared process, the wait for one database would
hide a missing wait for another.
"""

import platform
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from litefs_tools.harness.install import built, conda, debian, go_program, node, npm, run

PROGRAMS = Path(__file__).with_name("programs")
CLAIM = "UPDATE jobs SET claimed = claimed + 1 RETURNING claimed"

Command = list[str | Path]


class Mode(NamedTuple):
    name: str
    journal: str
    synchronous: str


FULL = Mode("wal-full", "wal", "FULL")
NORMAL = Mode("wal-normal", "wal", "NORMAL")
ROLLBACK = Mode("rollback", "delete", "FULL")


class Worker(NamedTuple):
    name: str
    program: Command
    mode: Mode

    @property
    def database(self) -> str:
        return f"{self.name}.db"

    def command(self, mount: Path, host: str, port: int) -> Command:
        pragmas = f"PRAGMA busy_timeout = 10000; PRAGMA synchronous = {self.mode.synchronous}"
        return [*self.program, self.name, mount / self.database, pragmas, CLAIM, host, str(port)]


class Language(NamedTuple):
    install: Callable[[], Command]  # returns the command that starts a worker
    modes: tuple[Mode, ...] = (FULL, NORMAL, ROLLBACK)

    def workers(self, name: str) -> list[Worker]:
        program = self.install()
        return [Worker(f"{name}-{mode.name}", program, mode) for mode in self.modes]


def python() -> Command:
    return [sys.executable, PROGRAMS / "mail_worker.py"]


def ruby() -> Command:
    debian("ruby", "ruby-sqlite3")
    return ["/usr/bin/ruby", PROGRAMS / "worker.rb"]


def nodejs() -> Command:
    return [node(), PROGRAMS / "worker.mjs"]


def bun() -> Command:
    processor = platform.machine().replace("x86_64", "x64")
    program = npm("bun", "1.5.0").parent / f"@oven/bun-linux-{processor}/bin/bun"
    return ["env", "DO_NOT_TRACK=1", program, PROGRAMS / "worker.mjs"]


def php() -> Command:
    debian("php-cli", "php-sqlite3")
    return ["php", PROGRAMS / "worker.php"]


def elixir(way: str) -> Command:
    """The worker is compiled once and its idle schedulers do not spin, to save CPU time."""
    debian("elixir", "erlang-p1-sqlite3")
    source = PROGRAMS / "worker.ex"
    home = built(source, lambda home: run("/usr/bin/elixirc", "-o", home, source))
    flags = ["--erl", "+sbwt none +sbwtdcpu none +sbwtdio none", "-pa", str(home)]
    return ["/usr/bin/elixir", *flags, "-e", "Worker.main", "--", way]


def go(name: str, *flags: str) -> Command:
    return [go_program(conda("go", "1.26") / "go", PROGRAMS / "worker.go", name, *flags)]


STATIC = "-ldflags=-linkmode=external -extldflags '-static -lm'"
# The library cannot cover Go. Such a program waits only in the commits that SQLite syncs.
SYNCED = (FULL, ROLLBACK)
LANGUAGES = {
    "python": Language(python),
    "ruby": Language(ruby),
    "node": Language(nodejs),
    "bun": Language(bun),
    "php": Language(php),
    "elixir": Language(partial(elixir, "socket")),
    "elixir-child": Language(partial(elixir, "child"), (NORMAL,)),
    "go": Language(partial(go, "go-worker"), SYNCED),
    "go-static": Language(partial(go, "go-static-worker", STATIC), SYNCED),
}
