"""Runs SQLite's own test suite in a plain directory and in the mount of a primary with a replica,
and compares case by case.

Every test file is a process of its own, in a directory of its own, first in the one place, then in
the other. After each, the databases that it left are the same, byte by byte in SQLite's eyes, on
the replica, and when they are rebuilt from nothing but what was captured
(litefs/tests/tools/rebuild.rs).

usage: scripts/conformance [--user-space] [--quorum | --init] [--one-copy]
                           [--source DIR] [--log FILE] [--part K N]
                           [--slice short|long | --set veryquick|quick|full | PATTERN ...]
       PATTERN: a glob of test files, from any set; default: SQLite's "veryquick"
       --init: in the mount, the tests run with the library that `litefs run` preloads
       --one-copy: the settings run no program on replicas. Otherwise `--init` refuses each
                   transaction over several databases in a rollback mode, and those cases differ
       --source: a source tree of SQLite; default: Debian's source package
       --part: the Kth of every N files. The tests mostly wait, so N parts can run at once
       --slice: the files that `make test-rest` or `make nightly` runs
It ends with "N cases, N equal, N different", and then with "N passed, N failed, N skipped".
"""

import argparse
import fnmatch
import os
import re
import shutil
import signal
import sqlite3
import subprocess
import sys
import tempfile
import time
import urllib.parse
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TextIO

from litefs_tools.harness import commands
from litefs_tools.harness.checks import Outcomes, exit_on_sigterm, skip_all, why_no_mount
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.nodes import WITHOUT_PASSTHROUGH, Node, Settings
from litefs_tools.harness.paths import TOP
from litefs_tools.harness.waiting import SHORT_PAUSE, TimedOut, wait_for

# The keys of `litefs init` that change what the mount does.
OF_INIT: Settings = {
    "durability": "gated",
    "write-forwarding": "sqlite-preload",
    "files": {"paths": ["uploads/**"]},
}
# The last entry of `exec` tells a node where programs run. The node ends with its exit code.
IDLE = "sh -c 'trap \"kill \\$!; exit 0\" TERM; sleep infinity & wait'"
ONE_COPY: Settings = {"exec": [{"cmd": IDLE, "if-primary": True}]}
# The files about logs, locks and crashes. The most valuable come first.
SLICE = (
    "wal*",
    "journal*",
    "lock*",
    "busy*",
    "pager*",
    "savepoint*",
    "vacuum*",
    "incrvacuum*",
    "attach*",
    "mmap*",
    "backup*",
    "crash*",
    "io*",
    "corrupt*",
)
# The short slice has only the first three kinds, and not these. Each takes 10 s or more.
SLOW = ("wal3", "walcrash", "walcrash2", "walsetlk", "walvfs", "walfault2")
# No slice has these. The times are those of both places together, on a busy machine.
LEFT_OUT = {
    "attachmalloc.test": "makes malloc fail, which no file sees",
    "backup_malloc.test": "makes malloc fail, which no file sees",
    "pagerfault2.test": "makes malloc fail, which no file sees",
    "pagerfault.test": "220 s; pagerfault3 and ioerr* are in",
    "walfault.test": "270 s; walfault2 and walrofault are in",
    "savepointfault.test": "30 s; ioerr* are in",
    "backup_ioerr.test": "over 120 s; backup and ioerr* are in",
    "savepoint4.test": "150 s; the other savepoint* are in",
    "savepoint6.test": "over 90 s; the other savepoint* are in",
    "corruptC.test": "65 s; the other corrupt* are in",
    "vacuum3.test": "50 s; the other vacuum* are in",
    "walbig.test": "85 s, and 5 GB on the replica",
    "walslow.test": "105 s; the other wal* are in",
    "walcrash3.test": "over 120 s; walcrash, walcrash2 and walcrash4 are in",
    "walprotocol.test": "40 s of waiting; walprotocol2 is in",
    "walthread.test": "over 120 s, threads; threadtest3 of the programs does the same",
}
# `--init` leaves these out, because its lock bytes are at 1 GiB.
NEED_MOVED_LOCK_BYTE = {
    "backup.test": "creates tables until two databases reach the lock bytes",
    "corrupt2.test": "extends a database past the lock bytes",
}
# What results are summed up by: the first group one of whose patterns fits the file's path.
GROUPS = {
    "full text (fts3, fts4, fts5)": ("*fts*",),
    "R-tree, geopoly": ("ext/rtree/*", "*/rtree*"),
    "sessions": ("ext/session/*",),
    "recovery of damaged files (recover)": ("ext/recover/*",),
    "WAL": ("*/wal*", "*/nockpt*"),
    "crashes, I/O errors, corruption": (
        "*crash*",
        "*ioerr*",
        "*fault*",
        "*/io*",
        "*corrupt*",
        "*/cksum*",
        "*/dbfuzz*",
    ),
    "journals, pager, savepoints, transactions": (
        "*/journal*",
        "*/jrnl*",
        "*/pager*",
        "*/savepoint*",
        "*trans*",
        "*/rollback*",
        "*/exclusive*",
        "*/superlock*",
        "*/tempdb*",
        "*/sync*",
        "*/atomic*",
    ),
    "locks, threads, shared cache": (
        "*/lock*",
        "*/busy*",
        "*/shared*",
        "*/thread*",
        "*/unlock*",
        "*/notify*",
        "*/mutex*",
        "*/nolock*",
    ),
    "VACUUM": ("*vacuum*",),
    "ATTACH, backup, mmap": ("*/attach*", "*/backup*", "*/mmap*"),
    "the rest: SQL and its interface": ("*",),
}
PER_FILE = 900  # seconds
PATIENCE = 60  # seconds, and one more for each so many bytes of a database
BYTES_A_SECOND = 20 << 20
NOBODY = 65534
# Nothing of a log goes while its test runs: databases are rebuilt from it.
HISTORY = {"data": {"retain-without-replicas": True, "retention": "1h", "retention-size": 0}}
MOVED_LOCK_BYTE = 0x10000  # where tester.tcl puts it, so that tests need no file of 1 GiB
STANDARD_LOCK_BYTE = 0x4000_0000  # the library recognises no other
LARGE = 256 << 20  # bytes
# Cases named after a number that is random by itself, in a plain directory too: of rows, or of
# tries until a crash is missed. And after the number of a call that is made to fail, until one is
# not reached: an open of an empty WAL takes fewer calls in the mount, which answers with a ready
# wal-index. Two cases are named after the microseconds that they took.
RANDOM_NAME = re.compile(
    r"(?:(?<=walsetlk_recover-1\.3)|(?<=walsetlk_snapshot-1\.3))\.\(\d+\)$|"
    r"((?<=trans-9)\.\d+\.\d+)-\d+$|(?<=crash-4\.2)\.\d+(?=\.\d$)|"
    r"(-transient|-persistent|-full|-interrupt)\.\d+$"
)


def test_set(name: str, testfixture: str, source: str) -> list[str]:
    """Returns the test files of one of SQLite's own sets, below its source: what its
    permutations.test says."""
    script = (
        "set argv0 $env(SOURCE)/test/sets.test; set argv {}; source $env(SOURCE)/test/permutations.test\n"
        "array set S $testspec($env(SET)); puts [join $S(-files) \\n]\n"
    )
    with tempfile.TemporaryDirectory() as cwd:
        environment = os.environ | {"SOURCE": source, "SET": name}
        with open(os.path.join(cwd, "sets.tcl"), "w") as out:
            out.write(script)
        done = subprocess.run(
            [testfixture, "sets.tcl"],
            cwd=cwd,
            env=environment,
            check=True,
            stdout=subprocess.PIPE,
            text=True,
        )
    files = [
        os.path.normpath(os.path.join(source, "test", f))
        for f in done.stdout.split()
        if f.endswith(".test")
    ]
    return sorted((os.path.relpath(f, source) for f in files), key=os.path.basename)


def start(
    nodes: list[Node],
    args: argparse.Namespace,
    top: str,
    elected: Settings | None = None,
    more: Settings | None = None,
) -> list[Node]:
    """Starts a primary and a replica. Adds them to `nodes` first, so that `stop` finds them."""
    for name in ("primary", "replica"):
        nodes.append(node := Node(Path(args.litefs), Path(top, name)))
        settings = [
            {"fuse": {"allow-other": True}},
            WITHOUT_PASSTHROUGH if args.user_space else {},
            HISTORY if node is nodes[0] else {},
            more or {},
        ]
        if elected:  # one that votes, and one that follows
            node.configure(nodes[:1], elected, *settings)
        else:
            node.configure_static(nodes[0], *settings)
        node.start()
        wait_for(f"the {name} to start", node.is_ready, PATIENCE, pause=0.02)
        node.mount.chmod(0o755)  # so that new files get the modes of a plain directory
    return nodes


def keep_standard_lock_byte(source: str) -> None:
    """Edits a copy of the source. Two test files repeat tester.tcl's line for their children."""
    command = b"sqlite3_test_control_pending_byte "
    moved, standard = (command + b"0x%07x" % at for at in (MOVED_LOCK_BYTE, STANDARD_LOCK_BYTE))
    for name in ("tester.tcl", "tkt4018.test", "trans.test"):
        path = Path(source, "test", name)
        if moved not in (text := path.read_bytes()):
            raise Failure(f"{name} lacks `{moved.decode()}`: see how this SQLite moves its locks")
        path.write_bytes(text.replace(moved, standard))


def library_of(node: Node) -> dict[str, str]:
    """Returns the variable with which `litefs run` preloads the library."""
    value = commands.run(node.litefs, "run", "--url", node.url, "--", "printenv", "LD_PRELOAD")
    return {"LD_PRELOAD": value.strip()}


def run(
    testfixture: str, script: str, cwd: str, tmp: str, env: Mapping[str, str] | None = None
) -> tuple[dict[str, str], str, float, int, str]:
    """Runs one test file as nobody. Returns ({case: what}, how it ended, seconds, peak memory in
    KiB)."""
    os.makedirs(cwd)
    os.chown(cwd, NOBODY, NOBODY)

    for tool in ("sqlite3", "sqldiff"):  # tests look for them where they are started
        if os.path.exists(built := os.path.join(os.path.dirname(testfixture), tool)):
            os.symlink(built, os.path.join(cwd, tool))

    def become_nobody() -> None:
        os.setgroups([])
        os.setgid(NOBODY)
        os.setuid(NOBODY)

    begin = time.monotonic()
    with tempfile.TemporaryFile("w+", errors="replace") as out:
        # Names of temporary files come from a generator that has the same seed each time, and draws
        # again if one is taken.
        environment = {**os.environ, "SQLITE_TMPDIR": tmp, **(env or {})}
        process = subprocess.Popen(
            [testfixture, script],
            cwd=cwd,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=subprocess.STDOUT,
            preexec_fn=become_nobody,
            start_new_session=True,
        )
        end = f"did not end in {PER_FILE} s"
        peak = 0
        pid = 0
        try:
            while not pid and time.monotonic() - begin < PER_FILE:
                pid, status, usage = os.wait4(process.pid, os.WNOHANG)
                if pid:
                    end, peak = f"status {os.waitstatus_to_exitcode(status)}", usage.ru_maxrss
                else:
                    time.sleep(0.01)
        finally:
            if (
                not pid
            ):  # also when this script is ended: the mount stays as long as somebody uses it
                os.killpg(process.pid, signal.SIGKILL)
                os.wait4(process.pid, 0)
        process.returncode = 0
        out.seek(0)
        text = out.read()
    return cases(text), end, time.monotonic() - begin, peak, text


def cases(text: str) -> dict[str, str]:
    """What became of each case: "Ok", or what was expected and what was got."""
    found: dict[str, str] = {}
    name = None
    for line in text.splitlines():
        started = re.match(r"(\S+)\.\.\.(.*)", line)
        if started:
            name = RANDOM_NAME.sub(r"\1\2", started[1])
            is_ok = started[2].strip().endswith("Ok")
            if (
                not is_ok or found.get(name, "Ok") == "Ok"
            ):  # of several with one name, one that failed counts
                found[name] = "Ok" if is_ok else started[2].strip()
        elif line.startswith("! ") and (failed := re.match(r"! (\S+) (expected|got): (.*)", line)):
            name = RANDOM_NAME.sub(r"\1\2", failed[1])
            found[name] = (
                found.get(name, "") if failed[2] == "got" else ""
            ) + f" {failed[2]}: {failed[3]}"
        elif summary := re.match(r"(\d+) errors out of \d+ tests", line):
            found["(errors)"] = summary[1]
    return found


def normal(what: str) -> str:
    """Leaves out what differs from run to run."""
    what = re.sub(r"/\S*?/(?:plain/equal|primary/mnt)/", "/", what)
    return re.sub(r"0x[0-9a-f]+|\d+(\.\d+)? ?(us|ms|s)\b", "#", what)


def pages_of(path: str, mode: str = "ro") -> bytes | None:
    """All that SQLite sees of a database; None if it is none."""
    db = sqlite3.connect(
        f"file:{urllib.parse.quote(os.fsencode(path))}?mode={mode}", uri=True, timeout=30
    )
    try:
        return db.serialize()
    except (sqlite3.Error, OverflowError):
        return None
    finally:
        db.close()


def position(path: str) -> str | None:
    try:
        with open(path + "-pos") as pos:
            return pos.read()
    except OSError:
        return None


class Left:
    """Databases that a test left: what they are on the replica, and rebuilt from their captured
    logs."""

    def __init__(
        self, primary: Node, replica: Node, rebuild: str, tmp: str, lock_byte: int = MOVED_LOCK_BYTE
    ) -> None:
        self.primary, self.replica, self.rebuild, self.tmp = primary, replica, rebuild, tmp
        self.lock_byte = lock_byte
        self.logs: dict[str | None, str] = {}  # by name
        self.count = 0
        self.how: dict[str, str] = {}  # they were rebuilt, by name

    def differing(self, below: str) -> list[str]:
        """Returns what is wrong with those in a directory of the primary."""
        found = databases(os.path.join(self.primary.mount, below))
        return [
            f"{name}: {what}" for name, path in found.items() if (what := self.difference(path))
        ]

    def difference(self, path: str) -> str | None:
        self.count += 1
        size = os.path.getsize(path)
        is_large = (
            size > LARGE
        )  # of those, the positions say enough: they have the checksum of all pages in them
        if not is_large and os.path.exists(path + "-journal"):
            pages_of(
                path, "rw"
            )  # rolls back what a test left half written, as whoever opens it next would
        name = os.path.relpath(path, self.primary.mount)
        other = os.path.join(self.replica.mount, name)
        until = time.monotonic() + PATIENCE + size / BYTES_A_SECOND
        found: str | None
        while True:
            at = position(path)
            if at is None or at != position(other):
                found = f"position {at!r}, on the replica {position(other)!r}"
            else:
                found = self.difference_at(at, path, name, other, is_large)
                if not found:
                    return None
                # A write that leaves no trace is captured only after a pause.
                if not self.moves_on(path, at):
                    return found
            if time.monotonic() > until:
                return found
            time.sleep(0.005)

    def moves_on(self, path: str, at: str) -> bool:
        """Returns whether the position of a database leaves `at` within a second."""
        with suppress(TimedOut):
            return wait_for("a commit", lambda: position(path) != at, 1, pause=SHORT_PAUSE)
        return False

    def difference_at(
        self, at: str, path: str, name: str, other: str, is_large: bool
    ) -> str | None:
        ours = None if is_large else pages_of(path)
        if ours is not None and not same(ours, pages_of(other), self.lock_byte):
            return "other pages on the replica"
        found = self.rebuilt(name, at, ours)
        is_plain_to_see = (
            not is_large
            and is_whole(path)
            and not any(non_empty(path + s) for s in ("-journal", "-wal"))
        )
        if is_plain_to_see and (found or ours is None):
            # What is none in SQLite's eyes, or has pages that it does not see, is what its file is.
            with open(path, "rb") as file:
                in_file = self.rebuilt(name, at, raw := file.read())
            with open(other, "rb") as file:
                if ours is None and file.read() != raw:
                    return "other bytes on the replica"
            found = in_file and (found or in_file)
        return found

    def rebuilt(self, name: str, at: str, pages: bytes | None) -> str | None:
        """Says how a database differs from what can be made of its log."""
        original = "-"
        if pages is not None:
            original = os.path.join(self.tmp, "original.db")
            with open(original, "wb") as out:
                out.write(pages)
        if (log := self.log_of(name)) is None:
            return "has no log"
        done = subprocess.run(
            [self.rebuild, log, at, original, str(self.lock_byte)],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self.how[name] = done.stdout
        return f"rebuilt: {done.stdout.strip()}" if done.returncode else None

    def log_of(self, name: str) -> str | None:
        """Finds the directory in which the primary keeps the log of a database."""

        def name_in(directory: str) -> str | None:
            try:
                return open(os.path.join(directory, "name")).read().rpartition("\ncrc32 ")[0]
            except OSError:
                return None

        if name not in self.logs:
            self.logs = {
                name_in(entry.path): entry.path
                for entry in os.scandir(os.path.join(self.primary.home, "data", "dbs"))
            }
        return self.logs.get(name)

    def summary(self) -> str:
        count = {
            what: sum(what in how for how in self.how.values())
            for what in ("from empty", "begun anew", "checksum of")
        }
        return (
            f"{self.count} databases left: {count['from empty']} rebuilt from empty ({count['checksum of']} of them compared "
            f"by the checksum of all pages), {count['begun anew']} from where their log was begun anew"
        )


def databases(top: str) -> dict[str, str]:
    """Returns the paths of the databases below a directory, by their names there."""

    def fail(error: OSError) -> None:
        raise error

    found = {}
    for where, _, names in os.walk(top, onerror=fail):
        for path in (os.path.join(where, name) for name in names):
            if not os.path.islink(path) and os.path.isfile(path):
                with open(path, "rb") as file:
                    if file.read(16) == b"SQLite format 3\0":
                        found[os.path.relpath(path, top)] = path
    return found


def unlike(here: str, there: str, lock_byte: int) -> set[str]:
    """Returns the names of databases that are not in both directories with the same pages."""
    ours, theirs = databases(here), databases(there)
    found = set(ours) ^ set(theirs)
    for name in set(ours) & set(theirs):
        if max(os.path.getsize(ours[name]), os.path.getsize(theirs[name])) > LARGE:
            continue
        for path in (ours[name], theirs[name]):
            if os.path.exists(path + "-journal"):
                pages_of(
                    path, "rw"
                )  # rolls back what a test left half written, as whoever opens it next would
        a, b = pages_of(ours[name]), pages_of(theirs[name])
        if a != b and (a is None or not same(a, b, lock_byte)):
            found.add(name)
    return found


def same(ours: bytes, theirs: bytes | None, lock_byte: int) -> bool:
    """Compares databases, but for the page that SQLite's lock bytes are in: it has no content, and
    testfixture moves them."""
    if ours == theirs or theirs is None or len(ours) != len(theirs):
        return ours == theirs
    page_size = {1: 65536}.get(size := int.from_bytes(ours[16:18], "big"), size)
    start = lock_byte // page_size * page_size
    return (
        ours[:start] == theirs[:start] and ours[start + page_size :] == theirs[start + page_size :]
    )


def is_whole(path: str) -> bool:
    """Says whether a file has all pages that its header counts: one of several that make a database
    (multiplex) has not."""
    with open(path, "rb") as file:
        header = file.read(32)
    page_size = int.from_bytes(header[16:18], "big")
    return int.from_bytes(header[28:32], "big") * {1: 65536}.get(
        page_size, page_size
    ) <= os.path.getsize(path)


def non_empty(path: str) -> bool:
    return os.path.exists(path) and os.path.getsize(path) > 0


def main() -> int:
    parser = argparse.ArgumentParser(
        description="compares SQLite's test suite in a plain directory and in the mount"
    )
    parser.add_argument(
        "--user-space", action="store_true", help="without the kernel's passthrough"
    )
    parser.add_argument(
        "--quorum",
        dest="elected",
        action="store_const",
        const={"durability": "quorum"},
        help="an elected primary, a cluster of one, whose commits wait for a quorum",
    )
    parser.add_argument(
        "--init",
        dest="elected",
        action="store_const",
        const=OF_INIT,
        help="an elected primary with the settings of `litefs init`, and tests with its library",
    )
    parser.add_argument(
        "--one-copy", action="store_const", const=ONE_COPY, help="programs run on the primary only"
    )
    parser.add_argument("--source", metavar="DIR", help="default: Debian's source of SQLite")
    parser.add_argument("--slice", choices=("short", "long"), help="the files of CI")
    parser.add_argument(
        "--set",
        default="veryquick",
        choices=("veryquick", "quick", "full"),
        help="one of SQLite's sets of files",
    )
    parser.add_argument("--part", nargs=2, type=int, default=(1, 1), metavar=("K", "N"))
    parser.add_argument("--log", default=os.path.join(TOP, "target", "conformance.log"))
    parser.add_argument("--litefs", default=os.path.join(TOP, "target", "measure", "litefs"))
    parser.add_argument("--rebuild", help="default: beside litefs, as cargo puts examples")
    parser.add_argument("patterns", nargs="*", metavar="PATTERN")
    args = parser.parse_args()
    part_no, part_count = args.part
    if not 1 <= part_no <= part_count:
        parser.error("--part needs 1 <= K <= N")
    exit_on_sigterm()
    if reason := why_no_mount():
        return skip_all(reason)
    outcomes = Outcomes()  # one for each file
    tree = ["--source", args.source] if args.source else []
    built = subprocess.run(
        [os.path.join(TOP, "scripts", "sqlite-source"), *tree], stdout=subprocess.PIPE, text=True
    )
    if built.returncode:
        outcomes.add(
            "skipped" if args.slice and not tree else "failed",
            "SQLite's source cannot be fetched or built",
        )
        return outcomes.finish()
    home = built.stdout.strip()
    testfixture, source = os.path.join(home, "build", "testfixture"), os.path.join(home, "source")
    files = chosen(args, testfixture, source)[part_no - 1 :: part_count]
    preloads = args.elected is OF_INIT
    lock_byte = STANDARD_LOCK_BYTE if preloads else MOVED_LOCK_BYTE
    for file in [f for f in files if preloads and matches(f, [*NEED_MOVED_LOCK_BYTE])]:
        name = os.path.basename(file)
        print(f"{name} is left out: it {NEED_MOVED_LOCK_BYTE[name]}")
        files.remove(file)
    os.makedirs(os.path.dirname(args.log), exist_ok=True)
    log = open(args.log, "w")
    count = equal = 0
    groups = {group: [0, 0, 0] for group in GROUPS}  # files, cases, those that are equal
    idle, failing = [], []
    spent = {"plain": 0.0, "mnt": 0.0}
    peaks = {"plain": 0, "mnt": 0}
    with tempfile.TemporaryDirectory(prefix="litefs-conformance.") as top:
        os.chmod(top, 0o755)
        nodes: list[Node] = []
        try:
            primary, replica = start(nodes, args, top, args.elected, args.one_copy)
            left = Left(
                primary, replica, args.rebuild or rebuild_beside(args.litefs), top, lock_byte
            )
            library = library_of(primary) if preloads else {}
            # Readable by nobody wherever the checkout is.
            for program in ("testfixture", "sqlite3", "sqldiff"):
                shutil.copy(os.path.join(home, "build", program), top)
            shutil.copytree(
                source, os.path.join(top, "source"), ignore=shutil.ignore_patterns(".git", ".pc")
            )
            if preloads:
                keep_standard_lock_byte(os.path.join(top, "source"))
            os.makedirs(os.path.join(top, "plain", "equal"))
            os.makedirs(tmp := os.path.join(top, "tmp"))
            os.chmod(tmp, 0o1777)
            for n, file in enumerate(files):
                name = os.path.basename(file)
                results = {}
                for place, base in (
                    ("plain", os.path.join(top, "plain", "equal")),
                    ("mnt", str(primary.mount)),
                ):
                    results[place] = run(
                        os.path.join(top, "testfixture"),
                        os.path.join(top, "source", file),
                        os.path.join(base, name),
                        tmp,
                        library if place == "mnt" else None,
                    )
                    spent[place] += results[place][2]
                    peaks[place] = max(peaks[place], results[place][3])
                ours, theirs = results["mnt"], results["plain"]
                bad = []
                count_before, equal_before = count, equal
                for case in theirs[0].keys() | ours[0].keys():
                    count += 1
                    a, b = theirs[0].get(case, "not run"), ours[0].get(case, "not run")
                    if normal(a) == normal(b):
                        equal += 1
                    else:
                        bad.append(f"{case}: plain {a}, mount {b}")
                count += 1
                if theirs[1] == ours[1] and not ours[1].startswith("did not end"):
                    equal += 1
                else:
                    bad.append(f"end: plain {theirs[1]}, mount {ours[1]}")
                since = time.monotonic()
                plain, again = (
                    os.path.join(top, "plain", which, name) for which in ("equal", "again")
                )
                try:
                    wrong = left.differing(name)
                    unlikes = unlike(os.path.join(primary.mount, name), plain, lock_byte)
                except OSError as error:
                    wrong, unlikes = [f"its databases cannot be read: {error}"], set()
                if unlikes:
                    # Some tests write what is random, or the time: those databases are other ones
                    # in a plain directory too.
                    run(
                        os.path.join(top, "testfixture"),
                        os.path.join(top, "source", file),
                        again,
                        tmp,
                    )
                    wrong += [
                        f"{which}: not what a plain directory was left with"
                        for which in sorted(unlikes - unlike(again, plain, lock_byte))
                    ]
                    shutil.rmtree(again, ignore_errors=True)
                count += 1
                equal += not wrong
                bad += wrong
                group = next(
                    g
                    for g, patterns in GROUPS.items()
                    if any(fnmatch.fnmatch(file, p) for p in patterns)
                )
                groups[group] = [
                    a + b
                    for a, b in zip(
                        groups[group], (1, count - count_before, equal - equal_before), strict=True
                    )
                ]
                log.write(
                    f"==== {name}: {len(theirs[0])} cases, {theirs[2]:.1f} s plain, {ours[2]:.1f} s in the mount, "
                    f"{time.monotonic() - since:.1f} s to look at {left.count} databases so far\n"
                )
                tests = re.search(r" errors out of (\d+) tests", theirs[4])
                if theirs[1] != "status 0":
                    failing.append(f"{name} ({theirs[1]})")
                elif not tests or tests[1] == "1":  # the one is that no memory leaked
                    idle.append(name)
                if bad:
                    log.write(
                        "\n".join(bad)
                        + "\n---- plain\n"
                        + theirs[4]
                        + "\n---- mount\n"
                        + ours[4]
                        + "\n"
                    )
                    outcomes.add("failed", f"{name}: {len(bad)} different: {bad[0][:300]}")
                else:
                    outcomes["passed"] += 1
                log.flush()
                for base in (os.path.join(top, "plain", "equal"), str(primary.mount)):
                    shutil.rmtree(os.path.join(base, name), ignore_errors=True)
                if sys.stdout.isatty():
                    print(f"{n + 1}/{len(files)} {name}", end="\033[K\r", flush=True)
            has_passthrough = "passthrough=false" not in primary.process.logged()
            node_peaks = [int(node.process.memory_mb("VmHWM") * 1e6) >> 20 for node in nodes]
        finally:
            stop(nodes, log)
    for group, (of_files, of_cases, of_equal) in groups.items():
        if of_files:
            print(f"  {group}: {of_files} files, {of_cases} cases, {of_cases - of_equal} different")
    print(f"SQLite {Path(source, 'VERSION').read_text().strip()}, {len(files)} files")
    print(f"{len(idle)} files run no case in this build: {' '.join(idle)}")
    print(f"{len(failing)} files fail in the plain directory too: {' '.join(failing)}")
    print(
        f"reads and writes in the mount were served by {'passthrough' if has_passthrough else 'the cache'}"
    )
    ratio = spent["mnt"] / max(spent["plain"], 1e-9)
    print(
        f"{spent['plain']:.0f} s in the plain directory, {ratio:.2f} of it in the mount; peak memory of a file "
        f"{peaks['plain'] >> 10} MiB, {peaks['mnt'] / max(peaks['plain'], 1):.2f} of it in the mount; of the primary "
        f"{node_peaks[0]} MiB, of the replica {node_peaks[1]} MiB"
    )
    print(f"{left.summary()}; log: {os.path.relpath(args.log)}")
    print(f"{count} cases, {equal} equal, {count - equal} different")
    return outcomes.finish()


def chosen(args: argparse.Namespace, testfixture: str, source: str) -> list[str]:
    """Returns the test files to run, below the source."""
    if args.patterns:
        return [f for f in test_set("full", testfixture, source) if matches(f, args.patterns)]
    if not args.slice:
        return test_set(args.set, testfixture, source)
    left_out = [*LEFT_OUT, *(SLOW if args.slice == "short" else ())]
    found = [f for f in test_set("full", testfixture, source) if not matches(f, left_out)]
    patterns = SLICE[:3] if args.slice == "short" else SLICE
    return [f for pattern in patterns for f in found if matches(f, [pattern])]


def matches(file: str, patterns: Sequence[str]) -> bool:
    name = os.path.basename(file)
    return any(fnmatch.fnmatch(name, p) or fnmatch.fnmatch(name, p + ".test") for p in patterns)


def rebuild_beside(litefs: str) -> str:
    return os.path.join(os.path.dirname(litefs), "examples", "rebuild")


def stop(nodes: list[Node], log: TextIO) -> None:
    """Ends nodes, replicas first, and keeps what they found wrong."""
    started = [node for node in nodes if hasattr(node, "process")]
    for node in reversed(started):
        node.stop(PATIENCE)
    wrong = [
        f"{node.name}: {line}"
        for node in started
        for line in node.process.logged().splitlines()
        if "ERROR" in line or "panicked" in line
    ]
    if wrong:
        log.write("\n".join(wrong) + "\n")
        print(f"{len(wrong)} errors in the logs of the nodes, the first: {wrong[0][:300]}")
    if any(node.process.child.returncode for node in started):
        raise RuntimeError(f"a node did not end well within {PATIENCE} s of SIGTERM")
