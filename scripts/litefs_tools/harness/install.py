"""Installs the programs of others, once: Debian's packages, and all others under target/."""

import os
import shutil
import sys
from collections.abc import Callable, Mapping
from pathlib import Path

from . import commands
from .errors import Failure
from .paths import TOP

TOOLS = (TOP / "target/tools/applications").resolve()
NODE_VERSION = 26


def run(*argv: str | Path, cwd: Path | None = None, env: Mapping[str, str] | None = None) -> str:
    """Runs a tool that may be missing, or may build for long. Returns its output."""
    if not shutil.which(argv[0]):
        raise Failure(f"{argv[0]} is not installed")
    return commands.run(*argv, cwd=cwd, env=env, timeout=None)


def debian(*packages: str) -> None:
    try:
        states = run("dpkg-query", "--show", "--showformat", "${db:Status-Status} ", *packages)
    except Failure:
        states = "unknown"
    if set(states.split()) != {"installed"}:
        apt = ("apt-get", "-qq", "-o", "DPkg::Lock::Timeout=600", "--no-install-recommends")
        run(*apt, "update")
        run(*apt, "install", *packages, env={"DEBIAN_FRONTEND": "noninteractive"})


def once(name: str, recipe: str, make: Callable[[Path], object]) -> Path:
    """Returns a directory that `make` has created. Another recipe makes it again."""
    home = TOOLS / name
    stamp = home / "made-from"
    if not stamp.exists() or stamp.read_text() != recipe:
        shutil.rmtree(home, ignore_errors=True)
        TOOLS.mkdir(parents=True, exist_ok=True)
        make(home)
        stamp.write_text(recipe)
    return home


def built(source: Path, build: Callable[[Path], object], *flags: str, name: str = "") -> Path:
    """Returns a directory that `build` has filled. A change of the source or flags repeats it."""

    def make(home: Path) -> None:
        home.mkdir()
        build(home)

    return once(name or source.name, " ".join([source.read_text(), *flags]), make)


def go_program(go: str | Path, source: Path, name: str, *flags: str) -> Path:
    """Builds a program with mattn/go-sqlite3 and SQLite, which both come from Debian."""
    debian("golang-github-mattn-go-sqlite3-dev", "libsqlite3-dev", "gcc")

    def build(home: Path) -> None:
        env = {"GO111MODULE": "off", "GOPATH": "/usr/share/gocode", "GOCACHE": f"{TOOLS}/go-cache"}
        env |= {"CGO_ENABLED": "1", "CC": "gcc"}
        run(go, "build", "-tags", "libsqlite3", *flags, "-o", home / name, source, env=env)

    return built(source, build, run(go, "version"), *flags, name=name) / name


def pip(name: str, *packages: str) -> Path:
    """Returns the `bin` of a virtual environment with these packages."""

    def make(home: Path) -> None:
        run(sys.executable, "-m", "venv", home)
        run(home / "bin/pip", "--disable-pip-version-check", "install", "--no-compile", *packages)

    return once(name, " ".join(packages), make) / "bin"


def conda(name: str, version: str) -> Path:
    """Returns the `bin` of a program from conda-forge."""
    create = ("micromamba", "create", "--yes", "--override-channels", "--channel", "conda-forge")
    return once(name, version, lambda home: run(*create, "-p", home, f"{name}={version}")) / "bin"


def unpacked(suite: str, *packages: str) -> Path:
    """Returns a directory with the files of Debian's packages, whose services so do not start.

    The first package names the directory, and has its version in the file `version`. Links lead
    into the directory where it has their targets. The machine's lists of packages do not change.
    """

    def make(home: Path) -> None:
        known = run("apt-get", "indextargets", "--format", "$(REPO_URI)").split()
        if not (archive := next((uri for uri in known if uri.endswith("/debian/")), None)):
            raise Failure("no Debian archive among this machine's package sources")
        apt = home / "apt"
        (apt / "lists").mkdir(parents=True)
        keyring = "/usr/share/keyrings/debian-archive-keyring.gpg"
        (apt / "list").write_text(f"deb [signed-by={keyring}] {archive} {suite} main\n")
        places = {"Etc::sourcelist": apt / "list", "Etc::sourceparts": "-"}
        places |= {"State::lists": apt / "lists", "State::status": os.devnull, "Cache": apt}
        options = [f"-oDir::{key}={value}" for key, value in places.items()]
        run("apt-get", "-qq", *options, "update")
        run("apt-get", "-qq", *options, "download", *packages, cwd=apt)
        for deb in apt.glob("*.deb"):
            run("dpkg-deb", "--extract", deb, home)
        (first,) = apt.glob(f"{packages[0]}_*.deb")
        (home / "version").write_text(run("dpkg-deb", "--field", first, "Version"))
        shutil.rmtree(apt)
        for link in [path for path in home.rglob("*") if path.is_symlink()]:
            target = os.path.normpath("/" / link.parent.relative_to(home) / link.readlink())
            link.unlink()
            is_unpacked = os.path.lexists(f"{home}{target}")
            link.symlink_to(f"{home}{target}" if is_unpacked else target)

    return once(packages[0], " ".join([suite, *packages]), make)


def node() -> str:
    """Returns the command of the machine's Node.js, which must be new enough."""
    version = run("node", "--version").strip()
    if int(version[1:].partition(".")[0]) < NODE_VERSION:
        raise Failure(f"`node` is {version}; put Node.js {NODE_VERSION} or later on the PATH")
    return "node"


def npm(name: str, version: str, build: Callable[[Path], object] | None = None) -> Path:
    """Returns the directory of a package. Its own scripts, which download binaries, do not run."""
    if not shutil.which("npm"):
        debian("nodejs", "npm")

    def make(home: Path) -> None:
        quiet = ("--ignore-scripts", "--no-audit", "--no-fund", "--no-update-notifier")
        run("npm", "install", *quiet, "--prefix", home, f"{name}@{version}")
        if build:
            build(home / "node_modules" / name)

    return once(name, version, make) / "node_modules" / name
