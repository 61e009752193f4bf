"""One `litefs dev` in three regions, around a copy of an application's project."""

import inspect
import re
import shlex
import shutil
import socket
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from harness.distance import CLONE_NEWNET, LIBC, enter
from harness.install import once, run
from harness.processes import Failure, scratch, wait

from . import application as common
from .application import FIRST_DATABASE, Application

REGIONS, FAR = ("fra", "iad", "sin"), "sin"
PATIENCE = 300  # seconds
AS_NOBODY = ("setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups", "--reset-env")
ROW = re.compile(r"(?m)^\d (\w+) +(primary|replica|down)(?:, (\d+) ms away)? +http://\w+:(\d+)")


class Setup(NamedTuple):
    litefs: Path
    logs: Path  # keeps the output of `litefs dev` and the logs of its nodes
    has_line: bool = True  # whether an application gets its lines
    has_passthrough: bool = True


class Region(NamedTuple):
    is_primary: bool
    round_trip: float  # to the primary, in seconds
    port: int  # of the proxy


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class Cluster:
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

        wait(f"the line {start!r} of litefs dev", has_line, 0.1, PATIENCE)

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
def only_loopback() -> Iterator[None]:
    """Enters a new network, so that no mail or report of an application leaves the machine."""
    with open("/proc/thread-self/ns/net") as home:
        if LIBC.unshare(CLONE_NEWNET):
            raise Failure("cannot make a network namespace")
        try:
            run("ip", "link", "set", "lo", "up")
            yield
        finally:
            enter(home.fileno())


def primary_of(regions: dict[str, Region]) -> Region:
    if not (found := [region for region in regions.values() if region.is_primary]):
        raise Failure("litefs dev names no primary")
    return found[0]


def template(name: str, application: Application) -> Path:
    """Returns the project. It is made once, because migrations take longer than the check."""

    def make(home: Path) -> None:
        home.mkdir()
        application.create(home)

    sources = [Path(inspect.getfile(it)).read_text() for it in (type(application), common)]
    return once(f"{name}-project", "".join(sources), make)


@contextmanager
def running(
    setup: Setup, name: str, application: Application, label: str, config: str = ""
) -> Iterator[Cluster]:
    """Runs the cluster. `label` names its logs, and `config` is the project's litefs.yml."""
    logs = setup.logs / f"{name}-{label}"
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir(parents=True)
    with scratch() as top, (logs / "dev.log").open("w") as log:
        project, litefs, user = top / "project", setup.litefs, list[str]()
        shutil.copytree(template(name, application), project, symlinks=True)
        if config:
            (project / "litefs.yml").write_text(config)
        if application.refuses_root:
            litefs, user = Path(shutil.copy(litefs, top / "litefs")), [*AS_NOBODY]
            run("chown", "--recursive", "--no-dereference", "nobody", top)
        flags = ["--regions", ",".join(REGIONS), "--port", "0", "--dir", str(top / "cluster")]
        flags += ["--db", application.database]
        flags += ["--import", FIRST_DATABASE] if (project / FIRST_DATABASE).exists() else []
        flags += ["--setup", application.setup] if application.setup else []
        flags += shlex.split(" ".join(application.lines)) if setup.has_line else []
        flags += [] if setup.has_passthrough else ["--set", 'fuse.passthrough="off"']
        command = [*user, str(litefs), "dev", *flags, "--", "./start"]
        with subprocess.Popen(
            command, cwd=project, stdin=subprocess.PIPE, stdout=log, stderr=log
        ) as dev:
            try:
                cluster = Cluster(dev, logs / "dev.log", top / "cluster")
                cluster.wait_for_line("Ready.")
                yield cluster
            finally:
                dev.terminate()
                dev.wait()
                for file in top.glob("cluster/.nodes/*/log"):
                    shutil.copy(file, logs / f"{file.parent.name}.log")
