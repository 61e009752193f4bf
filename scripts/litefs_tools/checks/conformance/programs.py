"""Runs programs that no one here wrote in a plain directory and in the mount of a primary with a
replica, and compares.

What is compared is the outcome of each test that a program reports, not its text. After each
program, the databases that it left are the same on the replica, and when they are rebuilt from
nothing but what was captured. What is run is in PROGRAMS, below; it is fetched and built into
target/tools, once.

usage: scripts/conformance-programs [--user-space] [--litefs BINARY] [--log FILE] [NAME ...]
It ends with "N cases, N equal, N different", and then with "N passed, N failed, N skipped".
"""

import argparse
import concurrent.futures
import glob
import importlib.util
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
import time
import xml.etree.ElementTree
from collections.abc import Callable
from typing import Any, NamedTuple

from litefs_tools.harness.checks import Outcomes, exit_on_sigterm, skip_all, why_no_mount
from litefs_tools.harness.errors import Skip
from litefs_tools.harness.nodes import Node
from litefs_tools.harness.paths import TOP

from . import sqlite_suite

TOOLS = os.path.join(TOP, "target", "tools")
FETCHED = os.path.join(TOOLS, "programs")
PYTHON = os.path.join(FETCHED, "venv", "bin", "python")
PER_COMMAND = 900  # seconds
TRIES, AT_ONCE = (
    4,
    3,
)  # what differs is run again in a plain directory so many times, so many copies at once
ROOT, NOBODY = 0, 65534


class Program(NamedTuple):
    uid: int
    get: Callable[
        [str], str
    ]  # makes it ready, given a directory that anyone may read; returns {home}
    commands: dict[
        str, str
    ]  # {here} is the directory under test, {top} the one that is given to get, and has FILES
    read: Callable[
        [str, str], dict[str, str]
    ]  # what became of each test, from the output and {here}


# ---- How they are had.


def sqlite(top: str) -> str:
    """Programs in SQLite's source, and their scripts."""
    programs = ["mptester", "threadtest3", "speedtest1", "kvtest"]
    home = os.path.join(top, "sqlite")
    if not os.path.exists(home):
        built = command([os.path.join(TOP, "scripts", "sqlite-source")]).strip()
        if not all(os.path.exists(os.path.join(built, "build", p)) for p in programs):
            command(["make", *programs], cwd=os.path.join(built, "build"))
        shutil.copytree(os.path.join(built, "source", "mptest"), os.path.join(home, "mptest"))
        for program in programs:
            shutil.copy(os.path.join(built, "build", program), home)
    return home


def crate(name: str, version: str) -> Callable[[str], str]:
    """A program from crates.io."""

    def get(top: str) -> str:
        program = os.path.join(TOOLS, "bin", name)
        if not os.path.exists(program):
            target = os.path.join(TOOLS, "crates")
            command(
                [
                    "cargo",
                    "install",
                    "--quiet",
                    "--locked",
                    f"{name}@{version}",
                    "--root",
                    TOOLS,
                    "--target-dir",
                    target,
                ]
            )
        shutil.copy(program, top)
        return top

    return get


def sdist(name: str, version: str, *needs: str) -> Callable[[str], str]:
    """A library's source with its tests from PyPI; it and what it needs are in one venv."""

    def get(_top: str) -> str:
        home = os.path.join(FETCHED, f"{name}-{version}")
        if not os.path.exists(os.path.join(home, "ready")):
            if not os.path.exists(PYTHON):
                command([sys.executable, "-m", "venv", os.path.dirname(os.path.dirname(PYTHON))])
            pip = [PYTHON, "-m", "pip", "--quiet", "--disable-pip-version-check"]
            shutil.rmtree(home, ignore_errors=True)
            with tempfile.TemporaryDirectory(dir=FETCHED) as fetched:
                which = f"{name}=={version}"
                command(
                    [*pip, "download", "--no-deps", "--no-binary", name, "--dest", fetched, which]
                )
                command([*pip, "install", which, "pytest<9", *needs])
                with tarfile.open(glob.glob(os.path.join(fetched, "*.tar.gz"))[0]) as archive:
                    archive.extractall(fetched)
                (inner,) = [entry.path for entry in os.scandir(fetched) if entry.is_dir()]
                open(os.path.join(inner, "ready"), "w").close()
                os.rename(inner, home)
        return home

    return get


def datasette(_top: str) -> str:
    """Says why not: it takes more than the registries carry."""
    raise Skip(
        "the source of Datasette on PyPI has its tests without their conftest.py and fixtures.py; its library sqlite-utils is run"
    )


def cpython(_top: str) -> str:
    """The Python that runs this, if it has its own tests."""
    if (
        importlib.util.find_spec("test") is None
        or importlib.util.find_spec("test.test_sqlite3") is None
    ):
        raise Skip("this Python has no test.test_sqlite3 (Debian: libpython3-testsuite)")
    return os.path.dirname(sys.executable)


def command(argv: list[str], **more: Any) -> str:
    """Runs what makes a program ready. Returns its output."""
    try:
        done = subprocess.run(
            argv, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace", **more
        )
    except OSError as e:
        raise Skip(str(e)) from e
    if done.returncode:
        last = (done.stderr.strip() or done.stdout.strip() or "no output").splitlines()[-1]
        raise Skip(f"{' '.join(argv[:4])}: {last}")
    return done.stdout


# ---- How their output is read.


def only_the_end(_text: str, _here: str) -> dict[str, str]:
    """The exit status says it all."""
    return {}


def errors(text: str, _here: str) -> dict[str, str]:
    """SQLite's summary, without how many tests of a random number there were."""
    return {"errors": " ".join(re.findall(r"(\d+) errors out of \d+ tests", text)) or "no summary"}


def lines(text: str, _here: str) -> dict[str, str]:
    """Each line, without what is measured."""
    measured = r"\.*\s*\b(\d+\.\d+|inf|nan)(?=s?\b)"
    return {f"line {n}": re.sub(measured, " #", line) for n, line in enumerate(text.splitlines())}


def unittests(text: str, _here: str) -> dict[str, str]:
    """What `python -m unittest -v` prints."""
    return {
        name: outcome
        for name, outcome in re.findall(
            r"(?ms)^\w+ \((\S+)\).*? \.\.\. .*?(ok|FAIL|ERROR|skipped|expected failure|unexpected success)\b",
            text,
        )
    }


def junit(_text: str, here: str) -> dict[str, str]:
    """What pytest writes with --junitxml."""
    found: dict[str, list[str]] = {}
    for case in xml.etree.ElementTree.parse(os.path.join(here, "junit.xml")).iter("testcase"):
        outcomes = [
            child.tag for child in case if child.tag in ("failure", "error", "skipped")
        ] or ["passed"]
        found.setdefault(f"{case.get('classname')}.{case.get('name')}", []).extend(outcomes)
    return {name: " ".join(outcomes) for name, outcomes in found.items()}


def pjdfstests(text: str, _here: str) -> dict[str, str]:
    """A line for each test. The one of LINK_MAX is left out: glibc does not know that of FUSE, so
    the test skips itself."""
    found = dict(re.findall(r"(?m)^(\S+::\S+) +(ok|FAILED|skipped)$", text))
    if what := found.pop("link::link_count_max", None):
        print(f"pjdfstest: link_count_max: {what}, not compared: glibc lacks LINK_MAX of FUSE")
    return found


# ---- What is run.

FILES = {
    "fsx.toml": "[weights]\nclose_open = 1\nfsync = 0.2\nfdatasync = 0.2\ninvalidate = 0.3\nposix_fallocate = 0.5\n"
    "punch_hole = 0.5\nsendfile = 0.5\nposix_fadvise = 0.5\ncopy_file_range = 0.5\n",
    "pjdfstest.toml": "[features]\nsecondary_fs = '/dev/shm'\nposix_fallocate = {}\nrename_ctime = {}\nutime_now = {}\n"
    "utimensat = {}\n[settings]\nnaptime = 0.05\n"
    "[dummy_auth]\nentries = [['nobody', 'nogroup'], ['games', 'games']]\n",
    "django_settings.py": """
import os
DATABASES = {alias: {"ENGINE": "django.db.backends.sqlite3", "TEST": {"NAME": os.path.join(os.environ["HERE"], alias + ".db")}}
             for alias in ("default", "other")}
SECRET_KEY = "none"
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
USE_TZ = False
""",
}
JOURNAL_MODES = ("delete", "truncate", "persist", "memory", "wal")
THREADTESTS = (
    "walthread1 walthread2 walthread3 walthread4 walthread5 cgt_pager_1 dynamic_triggers checkpoint_starvation_1 "
    "checkpoint_starvation_2 create_drop_index_1 lookaside1 vacuum1 stress1 stress2 shared1"
).split()
PYTEST = f"{PYTHON} -m pytest -p no:cacheprovider --junitxml {{here}}/junit.xml --tb=line -q --rootdir {{home}}"

PROGRAMS = {
    "fsx": Program(
        NOBODY,
        crate("fsx", "0.3.2"),
        {
            f"{name}, seed {seed}": f"{{home}}/fsx -q -f {{top}}/fsx.toml -S {seed} -N 3000 -P {{here}} {{here}}/{name}"
            for name in ("file", "fsx.db", "fsx.db-journal", "fsx.db-wal")
            for seed in range(1, 6)
        },
        only_the_end,
    ),
    "pjdfstest": Program(
        ROOT,
        crate("pjdfstest", "0.2.2"),
        {"all": "{home}/pjdfstest -c {top}/pjdfstest.toml -p ."},
        pjdfstests,
    ),
    "cpython": Program(
        ROOT,
        cpython,
        {"sqlite3": f"{sys.executable} -m test -v --tempdir {{here}} test_sqlite3"},
        unittests,
    ),
    "sqlite-utils": Program(
        ROOT,
        sdist("sqlite-utils", "3.39", "hypothesis", "cogapp"),
        {
            "all": f"{PYTEST} --basetemp {{here}}/base {{home}}/tests --ignore {{home}}/tests/test_docs.py"
        },
        junit,
    ),
    "datasette": Program(ROOT, datasette, {}, junit),
    "django": Program(
        ROOT,
        sdist("django", "5.2.19", "tblib"),
        {
            "some": f"{PYTHON} {{home}}/tests/runtests.py --settings django_settings --parallel 1 -v 2 --noinput --keepdb basic "
            "backends transactions transaction_hooks queries bulk_create migrations schema constraints introspection "
            "indexes delete get_or_create update multiple_database select_for_update fixtures inspectdb"
        },
        unittests,
    ),
    "sqlalchemy": Program(
        ROOT,
        sdist("sqlalchemy", "2.0.46"),
        {
            "some": f"{PYTEST} -c {{home}}/pyproject.toml --dburi sqlite:///{{here}}/test.db {{home}}/test/dialect/sqlite "
            "{home}/test/dialect/test_suite.py {home}/test/engine"
        },
        junit,
    ),
    "speedtest1": Program(
        NOBODY,
        sqlite,
        {
            f"{test} {how}": f"{{home}}/speedtest1 --verify --size 10 --testset {test} --journal {how} '{{here}}/{test} {how}.db'"
            for test in ("main", "cte", "rtree", "orm", "fp")
            for how in (*JOURNAL_MODES, "off", "wal --mmap 100000000 --checkpoint")
        },
        lines,
    ),
    "kvtest": Program(
        NOBODY,
        sqlite,
        {
            "init": "{home}/kvtest init {here}/kv.db --count 2000 --size 8000 --pagesize 4096",
            "export": "{home}/kvtest export {here}/kv.db {here}/kv",
            "read files": "{home}/kvtest run {here}/kv --count 500",
            **{
                f"{how} {mode}": f"{{home}}/kvtest run {{here}}/kv.db --count 300 {how} --jmode {mode} --integrity-check"
                for mode in JOURNAL_MODES
                for how in (
                    "--random",
                    "--blob-api --desc",
                    "--mmap 50000000",
                    "--update --blob-api",
                    "--update --multitrans --random",
                )
            },
            "vacuum": "{home}/kvtest stat {here}/kv.db --vacuum",
        },
        lines,
    ),
    "mptest": Program(
        NOBODY,
        sqlite,
        {
            **{
                f"{script} {mode}": f"{{home}}/mptester {{here}}/{script}-{mode}.db {{home}}/mptest/{script}.test --repeat 3 --sync "
                f"--journalmode {mode}"
                for script in ("crash01", "multiwrite01")
                for mode in JOURNAL_MODES
                if mode != "memory"
            },  # memory: a crash ruins it
            **{
                script: f"{{home}}/mptester {{here}}/{script}.db {{home}}/mptest/{script}.test"
                for script in ("config01", "config02")
            },
        },
        errors,
    ),
    "threadtest3": Program(
        NOBODY, sqlite, {name: f"{{home}}/threadtest3 {name}" for name in THREADTESTS}, errors
    ),
}


def run(
    program: Program, home: str, top: str, here: str, labels: set[str] | None = None
) -> tuple[dict[str, str], float, str]:
    """Runs commands of a program, all unless told which, in a new directory. Returns ({test: what
    became of it}, seconds, all output)."""
    tmp = os.path.join(here, "tmp")
    os.makedirs(tmp)
    os.chmod(tmp, 0o1777)
    os.chown(here, program.uid, program.uid)
    env = {
        "PATH": os.environ["PATH"],
        "LANG": "C.UTF-8",
        "HOME": tmp,
        "TMPDIR": tmp,
        "HERE": here,
        "PYTHONPATH": top,
        "PYTHONDONTWRITEBYTECODE": "1",
    }
    found, texts, spent = {}, [], 0.0
    for label, template in program.commands.items():
        if labels is not None and label not in labels:
            continue
        argv = shlex.split(template.format(home=home, top=top, here=here))
        begin = time.monotonic()
        with tempfile.TemporaryFile("w+", errors="replace") as out:
            process = subprocess.Popen(
                argv,
                cwd=here,
                env=env,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=subprocess.STDOUT,
                user=program.uid,
                group=program.uid,
                extra_groups=[],
                start_new_session=True,
            )
            try:
                end = f"status {process.wait(PER_COMMAND)}"
            except subprocess.TimeoutExpired:
                end = f"did not end in {PER_COMMAND} s"
            finally:
                try:
                    os.killpg(process.pid, signal.SIGKILL)  # it, or what it left running
                except ProcessLookupError:
                    pass
                process.wait()
            spent += time.monotonic() - begin
            out.seek(0)
            text = out.read()
        texts.append(f"-- {label}: {end}\n{text}")
        found[f"{label}: end"] = end
        try:
            outcomes = program.read(text, here)
        except (OSError, xml.etree.ElementTree.ParseError) as e:
            outcomes = {"report": type(e).__name__}
        found |= {
            f"{label}: {name.replace(here, 'HERE')}": what.replace(here, "HERE")
            for name, what in outcomes.items()
        }
    return found, spent, "".join(texts)


def chance(
    program: Program,
    home: str,
    top: str,
    mount: str,
    theirs: dict[str, str],
    ours: dict[str, str],
    differing: list[str],
) -> set[str]:
    """Returns those of the differing cases that are a race in the program: tried again, they come
    out in a plain directory as they did in the mount, and in the mount as they did in the plain
    directory. Several run at once, as a program in the mount shares the processors with the
    daemon."""
    labels = {
        label
        for label in program.commands
        if any(case.startswith(f"{label}: ") for case in differing)
    }
    if labels:
        labels |= {
            "init",
            "export",
        } & program.commands.keys()  # the others of kvtest need what these make

    def seen(base: str, wanted: dict[str, str]) -> set[str]:
        found = set()
        for _ in range(TRIES if labels else 0):
            with (
                tempfile.TemporaryDirectory(dir=base, prefix="again.") as where,
                concurrent.futures.ThreadPoolExecutor(AT_ONCE) as pool,
            ):
                os.chmod(where, 0o755)
                runs = [
                    pool.submit(run, program, home, top, os.path.join(where, str(n)), labels)
                    for n in range(AT_ONCE)
                ]
                for outcomes, _, _ in (each.result() for each in runs):
                    found |= {
                        case
                        for case in differing
                        if case in wanted and outcomes.get(case) == wanted[case]
                    }
            if found == set(differing):
                break
        return found

    return seen(top, ours) & seen(mount, theirs)


def main() -> int:
    parser = argparse.ArgumentParser(
        description="compares what programs do in a plain directory and in the mount"
    )
    parser.add_argument(
        "--user-space", action="store_true", help="without the kernel's passthrough"
    )
    parser.add_argument("--litefs", default=os.path.join(TOP, "target", "measure", "litefs"))
    parser.add_argument("--log", default=os.path.join(TOP, "target", "conformance-programs.log"))
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"of {', '.join(PROGRAMS)}")
    args = parser.parse_args()
    if unknown := set(args.names) - PROGRAMS.keys():
        parser.error(f"no such program: {', '.join(unknown)}")
    exit_on_sigterm()
    if reason := why_no_mount():
        return skip_all(reason)
    os.makedirs(FETCHED, exist_ok=True)
    log = open(args.log, "w")
    count = different = 0
    outcomes = Outcomes()  # one for each program
    with tempfile.TemporaryDirectory(prefix="litefs-conformance.") as top:
        os.chmod(top, 0o755)
        for name, text in FILES.items():
            with open(os.path.join(top, name), "w") as out:
                out.write(text)
        nodes: list[Node] = []
        try:
            primary, replica = sqlite_suite.start(nodes, args, top)
            left = sqlite_suite.Left(
                primary, replica, sqlite_suite.rebuild_beside(args.litefs), top
            )
            for name in args.names or PROGRAMS:
                program = PROGRAMS[name]
                try:
                    home = program.get(top)
                except Skip as e:
                    outcomes.add("skipped", f"{name}: {e}")
                    continue
                plain, mount = (
                    os.path.join(base, name)
                    for base in (os.path.join(top, "plain", "equal"), str(primary.mount))
                )
                theirs, their_time, their_text = run(program, home, top, plain)
                ours, our_time, our_text = run(program, home, top, mount)
                differing = [
                    case
                    for case in sorted(theirs.keys() | ours.keys())
                    if theirs.get(case) != ours.get(case)
                ]
                random = chance(program, home, top, str(primary.mount), theirs, ours, differing)
                for case in sorted(random):
                    print(
                        f"{name}: {case}: {ours.get(case, 'not run')}: so it comes out in a plain directory too, now and then",
                        flush=True,
                    )
                bad = [
                    f"{case}: plain {theirs.get(case, 'not run')}, mount {ours.get(case, 'not run')}"
                    for case in differing
                    if case not in random
                ]
                bad += [
                    f"{case}: in both places {end}"
                    for case, end in ours.items()
                    if end.startswith("did not end") and theirs.get(case) == end
                ]
                bad += left.differing(name)
                cases = (
                    len(theirs.keys() | ours.keys()) + 1
                )  # and that its databases are elsewhere what they are here
                line = (
                    f"{name}: {cases} cases{f', {len(bad)} different' if bad else ' equal'}, "
                    f"{their_time:.1f} s plain, {our_time / max(their_time, 1e-9):.1f} of it in the mount"
                )
                shown = [line, *(what[:300] for what in bad[:5])]
                outcomes.add("failed" if bad else "passed", "\n    ".join(shown))
                log.write(
                    "\n".join(
                        [f"==== {line}", *bad, "---- plain", their_text, "---- mount", our_text, ""]
                    )
                )
                log.flush()
                count += cases
                different += min(len(bad), cases)
                for directory in (plain, mount):
                    shutil.rmtree(directory, ignore_errors=True)
        finally:
            sqlite_suite.stop(nodes, log)
    print(left.summary())
    print(f"{count} cases, {count - different} equal, {different} different")
    return outcomes.finish()
