"""The directories in which `speed` and `requests` run SQLite."""

import re
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from litefs_tools.harness.errors import Failure
from litefs_tools.harness.nodes import WITHOUT_PASSTHROUGH, Cluster, Node, Settings
from litefs_tools.harness.processes import Process, scratch, unmount
from litefs_tools.harness.programs import compiled
from litefs_tools.harness.waiting import LONG_PATIENCE, SHORT_PAUSE, wait_for

# What `--floor` adds: `floor-` and the arguments of benches/fuse_floor.c.
FLOORS = ["floor-passthrough", "floor-writeback"]
MODES: dict[str, Settings] = {
    "off": WITHOUT_PASSTHROUGH,
    "preload": {"write-forwarding": "sqlite-preload"},
    "blocking": {"write-forwarding": "sqlite"},
}


@dataclass(frozen=True)
class Directory:
    path: Path
    # The column's heading. It says whether the kernel granted passthrough.
    title: str
    replica: Path | None = None
    # Of a floor.
    daemon_pid: int = 0
    # The words before a program, which give it the library of `sqlite-preload`.
    runner: tuple[str, ...] = ()


def is_known(name: str) -> bool:
    return bool(re.fullmatch(r"plain|.+=.+", name)) or has_daemon(name)


def has_daemon(name: str) -> bool:
    return bool(
        re.fullmatch(
            r"(litefs|other)(-off|-preload|-blocking)?"
            r"|floor-(passthrough|writeback)(-spin|-locks|-watch)?",
            name,
        )
    )


@contextmanager
def opened(
    name: str,
    litefs: Path,
    other: Path | None,
    has_replica: bool = False,
    env: Mapping[str, str] | None = None,
) -> Iterator[Directory]:
    """Makes a contender's directory. Its daemon gets `env`."""
    with ExitStack() as stack:
        title, _, given = name.partition("=")
        top = stack.enter_context(scratch(given))
        program, _, mode = name.partition("-")
        if not has_daemon(name):
            yield Directory(top, title)
        elif program == "floor":
            yield stack.enter_context(floor(top, mode, env))
        else:
            path, settings = binary(program, litefs, other), MODES.get(mode)
            cluster = stack.enter_context(Cluster(path, top, settings=settings, env=env))
            yield primary(cluster, name, has_replica)


def binary(program: str, litefs: Path, other: Path | None) -> Path:
    if path := {"litefs": litefs, "other": other}[program]:
        return path
    raise Failure(f"the contender {program} needs --other PROGRAM")


def titled(title: str, program: str, node: Node) -> str:
    """Returns a column's heading, which says whether the kernel granted passthrough."""
    has_passthrough = "passthrough=true" in node.process.log.read_text()
    return "other, " * (program == "other") + title + ", no passthrough" * (not has_passthrough)


def runner_of(node: Node) -> tuple[str, ...]:
    return (str(node.litefs), "run", "--url", node.url, "--")


def primary(cluster: Cluster, name: str, has_replica: bool) -> Directory:
    program, _, mode = name.partition("-")
    kind = MODES.get(mode, {}).get("write-forwarding")
    title = titled(f"`{kind}`" if kind else "no forwarding", program, cluster.primary)
    runner = runner_of(cluster.primary) if name.endswith("-preload") else ()
    if not has_replica:
        return Directory(cluster.primary.mount, title, runner=runner)
    replica = cluster.add_replica()
    wait_for("the replica", replica.is_ready, LONG_PATIENCE, pause=SHORT_PAUSE)
    return Directory(cluster.primary.mount, title, replica.mount, runner=runner)


@contextmanager
def floor(top: Path, mode: str, env: Mapping[str, str] | None) -> Iterator[Directory]:
    backing, mount = top / "data", top / "mnt"
    backing.mkdir()
    mount.mkdir()
    try:
        command = [compiled("fuse_floor"), backing, mount, *mode.split("-")]
        with Process(command, top / "log", env) as process:
            has_passthrough = "passthrough true" in process.read_line()
            words = {"spin": ", spinning", "locks": ", serves locks", "watch": ", sees the WAL"}
            more = words.get(mode.split("-")[-1], "")
            title = f"floor ({'with' if has_passthrough else 'no'} passthrough{more})"
            yield Directory(mount, title, daemon_pid=process.child.pid)
    finally:
        unmount(mount)
