"""Commits with releases of SQLite on three nodes, and compares each node with a plain directory.

Each release runs program.py on the primary and on a replica: with each durability,
with each kind of write forwarding, and on both FUSE paths.
It needs root. The last line is "N passed, N failed, N skipped".
"""

import argparse
import itertools
import json
import os
import re
import sqlite3
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from litefs_tools.harness.checks import Outcomes, exit_on_sigterm, skip_all, why_no_mount
from litefs_tools.harness.commands import attempt, run
from litefs_tools.harness.errors import Failure, Skip, expect
from litefs_tools.harness.nodes import WITHOUT_PASSTHROUGH, Cluster, Node
from litefs_tools.harness.paths import SCRIPTS
from litefs_tools.harness.processes import scratch

from . import program

DURABILITIES = ["async", "bounded:500ms,100", "gated", "quorum"]
# The values of `write-forwarding`, and what a node calls each once it is in use.
FORWARDING = {"off": None, "sqlite": "sqlite", "sqlite-preload": "sqlite-preload"}
PATHS = ["passthrough", "user-space"]
# A replica gives a database a WAL, so a program there cannot choose among the rollback modes.
REPLICA_MODES = ["wal", "wal-padded", "delete"]
# mptest's scripts, each with its first journal mode. The last two set further rollback modes.
MPTESTS = [
    *itertools.product(["multiwrite01", "crash01"], ["wal", "delete"]),
    *itertools.product(["config01", "config02"], ["delete"]),
]
STATUS = "/v1/status?only=node"
NUMBERS = itertools.count()


def create(directory: Path, modes: list[str]) -> dict[str, str]:
    """Creates a database for each mode, and returns their names."""
    names = {mode: f"{mode}-{next(NUMBERS)}.db" for mode in modes}
    for mode, name in names.items():
        with closing(sqlite3.connect(directory / name, timeout=60)) as db:
            db.execute(f"PRAGMA page_size={program.MODES[mode].page_size}")
            if program.MODES[mode].journal == "wal":
                db.execute("PRAGMA journal_mode=wal")
            db.executescript(f"BEGIN; {program.SCHEMA}; COMMIT")
    return names


def state(path: Path, read: Any = program.content) -> str:
    """Returns the content of a database, which must be sound."""
    try:
        with closing(sqlite3.connect(path, timeout=60)) as db:
            [verdict] = db.execute("PRAGMA integrity_check").fetchone()
            expect(verdict == "ok", f"{path}: {verdict}")
            return read(db)
    except sqlite3.Error as error:
        raise Failure(f"{path}: {error}") from None


class Release:
    """A release of SQLite, and what the program sees with it in a plain directory."""

    def __init__(self, name: str) -> None:
        is_apsw = name != "system"
        self.home = run(SCRIPTS / "sqlite-release", name).strip() if is_apsw else ""
        self.driver = "apsw" if is_apsw else "sqlite3"
        with scratch() as plain:
            self.plain = self.write(plain, create(plain, list(program.MODES)))
        self.version, self.source_id = self.plain["wal"]["release"]
        wanted = Path(self.home).name
        expect(not is_apsw or wanted.startswith(f"{self.version}."), f"{wanted} has {self.version}")

    def write(self, directory: Path, names: dict[str, str], *runner: object) -> dict[str, Any]:
        tasks = (word for mode, name in names.items() for word in (mode, directory / name))
        command = (*runner, sys.executable, "-B", program.__file__, self.driver, *tasks)
        done = attempt(*command, env={"PYTHONPATH": self.home})
        expect(done.returncode == 0, done.stderr.strip())
        return json.loads(done.stdout)


@contextmanager
def start(litefs: Path, forwarding: str, path: str) -> Iterator[Cluster]:
    # A stall of the machine must not move the role.
    settings = {"write-forwarding": forwarding, "lease": {"ttl": "10s"}}
    more = WITHOUT_PASSTHROUGH if path == "user-space" else {}
    with scratch() as top, Cluster(litefs, top, 3, {**settings, **more}, patience=60) as cluster:
        yield cluster
        cluster.crash()  # an orderly end would wait for the lease


def expect_path(cluster: Cluster, forwarding: str, path: str) -> None:
    """Skips a check whose nodes have fallen back to another FUSE path."""
    node = cluster.nodes[0]
    if path == "passthrough" and "passthrough=true" not in node.process.logged():
        raise Skip("the kernel has no passthrough")
    kind = node.ask(STATUS)["checkup"].get("writeForwarding")
    expect(kind == FORWARDING[forwarding], f"the nodes use {kind}")


def runner(cluster: Cluster, node: Node) -> tuple[object, ...]:
    """Returns the words before a program, which give it the library if the node has one."""
    return (cluster.litefs, "run", "--url", node.url, "--")


def set_durability(cluster: Cluster, durability: str) -> None:
    cluster.primary.cli("cluster", "durability", durability)
    cluster.wait_for(
        f"{durability} on all nodes",
        lambda: all(node.ask(STATUS).get("durability") == durability for node in cluster.nodes),
    )


def commit(cluster: Cluster, writer: Node, release: Release) -> None:
    is_primary = writer is cluster.primary
    names = create(cluster.primary.mount, list(program.MODES) if is_primary else REPLICA_MODES)
    for name in names.values():
        writer.catch_up(cluster.primary, name)
    for mode, seen in release.write(writer.mount, names, *runner(cluster, writer)).items():
        plain = release.plain[mode]
        expect(seen["states"] == plain["states"], f"{mode}: saw {seen}, and not {plain}")
        expect(
            seen["rounds"] >= plain["rounds"], f"{mode}: only {seen['rounds']} rounds of the WAL"
        )
        cluster.catch_up(names[mode])
        for node in cluster.nodes:
            found, wanted = state(node.mount / names[mode]), plain["states"][-1]
            expect(found == wanted, f"{mode}: {node.name} has {found}, and not {wanted}")


def check_commits(
    outcomes: Outcomes, litefs: Path, releases: list[Release], paths: list[str]
) -> None:
    for forwarding, path in itertools.product(FORWARDING, paths):
        with start(litefs, forwarding, path) as cluster:
            writers = {"the primary": cluster.primary}
            if forwarding != "off":
                writers["a replica"] = cluster.replicas()[0]
            for durability in DURABILITIES:
                set_durability(cluster, durability)
                for release, (place, writer) in itertools.product(releases, writers.items()):
                    how = f"{durability}, write-forwarding: {forwarding}, {path}"
                    with outcomes.check(f"SQLite {release.version} on {place}, {how}"):
                        expect_path(cluster, forwarding, path)
                        commit(cluster, writer, release)


def build_mptest(release: Release, home: Path) -> Path:
    """Builds SQLite's test of several processes against a release. Returns its scripts' folder."""
    source = Path(run(SCRIPTS / "sqlite-source", "--no-build").strip()) / "source/mptest"
    lib = f"{release.home}/lib"
    paths = [f"-L{lib}", f"-Wl,-rpath,{lib}"] if release.home else []
    # The release has no header. mptest refuses to run with a library of another source ID.
    names = {"SQLITE_VERSION": release.version, "SQLITE_SOURCE_ID": release.source_id}
    lines = "".join(f'#undef {name}\n#define {name} "{text}"\n' for name, text in names.items())
    (home / "sqlite3.h").write_text(f"#include_next <sqlite3.h>\n{lines}")
    # Its clients get 10 s for each step, which is too little on a busy machine.
    text = (source / "mptest.c").read_text()
    (home / "mptest.c").write_text(re.sub(r"\b10000\b", "60000", text))
    run("cc", f"-I{home}", home / "mptest.c", "-o", home / "mptester", *paths, "-lsqlite3")
    return source


def mptest(cluster: Cluster, command: list[object]) -> str:
    """Runs mptest on the primary, because it creates its database. Returns its summary."""
    name = f"mptest-{next(NUMBERS)}.db"
    words = (*runner(cluster, cluster.primary), command[0], cluster.primary.mount / name)
    done = attempt(*words, *command[1:], "--sync")
    summary = re.search(r"Summary: (0 errors out of [1-9]\d* tests)", done.stdout)
    if done.returncode or not summary:
        errors = re.findall(r".*(?:ERROR|FATAL).*", done.stdout)[:10]
        raise Failure("\n".join(errors) or (done.stdout + done.stderr)[-1000:])
    # The query rolls back what a crashed client has left.
    wanted = state(cluster.primary.mount / name, dump)
    cluster.catch_up(name)
    for node in cluster.nodes:
        expect(state(node.mount / name, dump) == wanted, f"{node.name} has other rows")
    return summary[1]


def dump(db: sqlite3.Connection) -> str:
    return "\n".join(db.iterdump())


def check_mptest(
    outcomes: Outcomes, litefs: Path, releases: list[Release], paths: list[str]
) -> None:
    for release, kind, path in itertools.product(releases, ["sqlite", "sqlite-preload"], paths):
        with scratch() as home, start(litefs, kind, path) as cluster:
            scripts = build_mptest(release, home)
            set_durability(cluster, "quorum")
            for script, journal in MPTESTS:
                command = [home / "mptester", scripts / f"{script}.test", "--journalmode", journal]
                name = f"mptest {script} with SQLite {release.version}, {journal}, {kind}, {path}"
                with outcomes.check(name) as figures:
                    expect_path(cluster, kind, path)
                    figures.append(mptest(cluster, command))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("litefs", type=Path)
    parser.add_argument(
        "releases",
        nargs="*",
        default=["system", "pinned"],
        help="system, pinned, newest, or a version of apsw (default: system pinned)",
    )
    parser.add_argument(
        "--mptest", action="store_true", help="run SQLite's mptest instead, with `quorum`"
    )
    parser.add_argument("--path", choices=PATHS, action="append", help="only this FUSE path")
    args, outcomes = parser.parse_intermixed_args(), Outcomes()
    if reason := why_no_mount():
        expect(not os.environ.get("LITEFS_TEST_MUST_MOUNT"), reason)
        return skip_all(reason)
    exit_on_sigterm()
    # A release that cannot be installed ends the script, and so fails it.
    releases = [Release(name) for name in args.releases]
    (check_mptest if args.mptest else check_commits)(
        outcomes, args.litefs, releases, args.path or PATHS
    )
    return outcomes.finish()
