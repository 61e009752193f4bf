"""One `litefs dev` in three regions, around a copy of an application's project."""

import inspect
import shlex
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from litefs_tools.harness.dev import Dev, Region, running_dev
from litefs_tools.harness.distance import CLONE_NEWNET, LIBC, enter
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.install import once, run
from litefs_tools.harness.namespaces import confine
from litefs_tools.harness.processes import scratch

from . import application as common
from .application import FIRST_DATABASE, Application

REGIONS, FAR = ("fra", "iad", "sin"), "sin"
PATIENCE = 300  # seconds
AS_NOBODY = ("setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups", "--reset-env")


class Setup(NamedTuple):
    litefs: Path
    logs: Path  # keeps the output of `litefs dev` and the logs of its nodes
    has_line: bool = True  # whether an application gets its lines
    has_passthrough: bool = True
    left_out: tuple[str, ...] = ()  # lines that it does not get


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


def allow_user_mounts() -> None:
    """Gives this script its own /dev/fuse, with the mode that udev would set, for `AS_NOBODY`."""
    confine(keeps_network=True)
    with scratch() as folder:
        run("mount", "-t", "tmpfs", "-o", "dev", "tmpfs", folder)
        run("mknod", "-m", "666", folder / "fuse", "c", "10", "229")
        run("mount", "--bind", folder / "fuse", "/dev/fuse")
        run("umount", folder)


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
) -> Iterator[Dev]:
    """Runs the cluster. `label` names its logs, and `config` is the project's litefs.yml."""
    logs = setup.logs / f"{name}-{label}"
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir(parents=True)
    with scratch() as top:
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
        lines = [it for it in application.lines if setup.has_line and it not in setup.left_out]
        flags += shlex.split(" ".join(lines))
        flags += [] if "--if-primary" in lines else ["--runs-on", "all"]
        flags += [] if setup.has_passthrough else ["--set", 'fuse.passthrough="off"']
        command = [*user, str(litefs), "dev", *flags, "--", "./start"]
        env = application.env()
        try:
            with running_dev(command, logs / "dev.log", top / "cluster", project, env) as dev:
                yield dev
        finally:
            for file in top.glob("cluster/.nodes/*/log"):
                shutil.copy(file, logs / f"{file.parent.name}.log")
