"""The drivers, and how each is installed."""

import sys
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from litefs_tools.harness.install import built, conda, debian, go_program, npm, run

from .client import Command

CLIENTS = Path(__file__).with_name("clients")
WITHOUT_URIS = ("default", "pragma", "readonly")


class Driver(NamedTuple):
    install: Callable[[], Command]  # returns the command that starts a client
    ways: tuple[str, ...] = (*WITHOUT_URIS, "nolock")
    modes: tuple[str, ...] = ("delete", "wal")


def python() -> Command:
    return [sys.executable, CLIENTS / "python_client.py"]


def new_node(module: str | Path) -> Command:
    """Debian's Node.js is too old for node:sqlite and for the packaged build of better-sqlite3."""
    return [conda("nodejs", "24.16.0") / "node", "--no-warnings", CLIENTS / "client.js", module]


def node_sqlite3() -> Command:
    """The package has no binary, so its binding is compiled against Debian's SQLite."""

    def build(package: Path) -> None:
        debian("g++", "make", "libsqlite3-dev")
        node = conda("nodejs", "24.16.0")
        gyp = node.parent / "lib/node_modules/npm/node_modules/node-gyp/bin/node-gyp.js"
        options = (f"--nodedir={node.parent}", "--sqlite=/usr")
        env = {"CXXFLAGS": f"-O0 -idirafter {node.parent}/include"}  # libuv's headers
        run(node / "node", gyp, "rebuild", *options, cwd=package, env=env)

    return new_node(npm("sqlite3", "6.0.1", build))


def wasm() -> Command:
    return ["node", CLIENTS / "client.js", npm("node-sqlite3-wasm", "0.8.60")]


def php() -> Command:
    debian("php-cli", "php-sqlite3")
    return ["php", CLIENTS / "client.php"]


def ruby() -> Command:
    debian("ruby", "ruby-sqlite3")
    return ["/usr/bin/ruby", CLIENTS / "client.rb"]


def java() -> Command:
    debian("default-jdk-headless", "libxerial-sqlite-jdbc-java")
    source = CLIENTS / "Client.java"
    home = built(source, lambda home: run("javac", "-d", home, source))
    return ["java", "-cp", f"{home}:/usr/share/java/sqlite-jdbc.jar", "Client"]


def go() -> Command:
    debian("golang-go")
    return [go_program("go", CLIENTS / "client.go", "go-client")]


def dotnet() -> Command:
    debian("mono-mcs", "libmono-sqlite4.0-cil")
    source, references = CLIENTS / "Client.cs", "-r:System.Data,Mono.Data.Sqlite"
    home = built(source, lambda home: run("mcs", references, f"-out:{home}/client.exe", source))
    return ["mono", home / "client.exe"]


DRIVERS = {
    "python": Driver(python),
    "node-builtin": Driver(lambda: new_node("node:sqlite")),
    "better-sqlite3": Driver(lambda: new_node(npm("better-sqlite3", "13.2.0")), WITHOUT_URIS),
    "node-sqlite3": Driver(node_sqlite3),
    "wasm": Driver(wasm, WITHOUT_URIS, ("delete",)),  # it has no shared memory
    "php": Driver(php),
    "ruby": Driver(ruby),
    "java": Driver(java),
    "go": Driver(go),
    "mono": Driver(dotnet, WITHOUT_URIS, ("delete",)),  # each open sets that mode
}
# Drivers that are reported as skipped, by the driver that runs in their place.
NOT_INSTALLED = {
    "mono": ("Microsoft.Data.Sqlite", "it comes from NuGet, which this suite does not use"),
}
