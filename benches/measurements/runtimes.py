"""The programs in benches/drivers, and how each is installed.

Each takes the arguments `DATABASE ROW_COUNT SELECT UPDATE PRAGMA...`, and keeps one connection.
A request is a line, `select COUNT` or `commit COUNT`. The program runs that statement so many
times, each with a random id from 1 to `ROW_COUNT`. It responds with the seconds that this took.
"""

import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from litefs_tools.harness.install import debian, go_program, node, once, run
from litefs_tools.harness.paths import BENCHES

SOURCES = BENCHES / "drivers"

Command = list[str | Path]


class Driver(NamedTuple):
    title: str
    install: Callable[[], Command]  # returns the command that starts the program


def node_driver(name: str) -> Command:
    return [node(), SOURCES / "queries.js", name]


def npm_driver(name: str) -> Command:
    command, files = node_driver(name), [SOURCES / "package.json", SOURCES / "schema.prisma"]

    def make(home: Path) -> None:
        home.mkdir()
        for file in files:
            shutil.copy(file, home)
        quiet = ("--no-audit", "--no-fund", "--no-update-notifier")
        run("npm", "install", "--ignore-scripts", *quiet, cwd=home)
        # Only migrations need the schema engine, but Prisma downloads it unless a path is given.
        env = {"CHECKPOINT_DISABLE": "1", "PRISMA_SCHEMA_ENGINE_BINARY": "/bin/false"}
        run(home / "node_modules/.bin/prisma", "generate", cwd=home, env=env)

    home = once("bench-npm", "".join(file.read_text() for file in files), make)
    return ["env", f"NODE_PATH={home}/node_modules", "CHECKPOINT_DISABLE=1", *command]


def ruby() -> Command:
    debian("ruby", "ruby-sqlite3")
    return ["/usr/bin/ruby", SOURCES / "queries.rb"]


def php() -> Command:
    debian("php-cli", "php-sqlite3")
    return ["php", SOURCES / "queries.php"]


def go() -> Command:
    debian("golang-go")
    return [go_program("/usr/bin/go", SOURCES / "queries.go", "bench-go")]


DRIVERS = {
    "python": Driver("Python", lambda: [sys.executable, SOURCES / "queries.py"]),
    "ruby": Driver("Ruby", ruby),
    "node": Driver("Node", lambda: node_driver("builtin")),
    "php": Driver("PHP", php),
    "go": Driver("Go with cgo", go),
    "prisma": Driver("Prisma 7", lambda: npm_driver("prisma")),
    "deepbind": Driver("stand-in for Prisma 6", lambda: npm_driver("deepbind")),
}
