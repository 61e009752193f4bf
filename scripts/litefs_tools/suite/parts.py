"""What each part of the tests runs. All parts use the debug build, in the checkout's root."""

import os
import re
import subprocess
from collections.abc import Callable
from dataclasses import dataclass

from litefs_tools.harness.checks import why_no_mount

from .jobs import foreground, path_from, together
from .results import Results
from .rust import TARGETS, nextest

LITEFS = "target/debug/litefs"
CHAOS_SUITE = "target/debug/litefs-jepsen"
BROWSER_PYTHON = "target/tools/browser/bin/python"
FUSE_PATHS = ("passthrough", "user-space")


@dataclass
class Run:
    results: Results
    part: str
    is_nightly: bool

    @property
    def sqlite_release(self) -> str:
        return "newest" if self.is_nightly else "pinned"

    def script(self, *command: object, **more_names: str) -> None:
        self.results.read(self.part, foreground(*command), **more_names)

    def add(self, outcome: str, name: str) -> None:
        self.results.add(outcome, self.part, name)


Part = Callable[[Run], None]
PARTS: dict[str, Part] = {}


def part(body: Part) -> Part:
    """Registers a part under its function's name. `--help` shows its docstring's first line."""
    PARTS[body.__name__] = body
    return body


@part
def rust(run: Run) -> None:
    """The Rust tests, with real mounts and nodes. Only one of the night needs npm."""
    ignored = "all" if run.is_nightly else "default"
    nextest(run.results, run.part, *TARGETS, f"--run-ignored={ignored}")


@part
def lint(run: Run) -> None:
    """The formatters, the linters and the type checkers. Each counts as one."""
    for check in subprocess.check_output(["scripts/lint", "--list"], text=True).split():
        run.add("failed" if foreground("scripts/lint", check).code else "passed", check)


@part
def manual(run: Run) -> None:
    """The manual's list of commands, and its length."""
    run.script("scripts/check-manual", LITEFS)


@part
def packages(run: Run) -> None:
    """The quick checks of the deb, the rpm and the image."""
    run.script("scripts/check-dist", "quick")


@part
def deploy(run: Run) -> None:
    """The quick checks of the files of `litefs init`."""
    run.script("scripts/check-init", LITEFS, "quick")


@part
def backup(run: Run) -> None:
    """The quick checks of backups, with a short soak."""
    chosen = [] if run.is_nightly else ["--seconds", "6", "soak", "disasters"]
    run.script("scripts/check-backup", LITEFS, "quick", *chosen)


@part
def files(run: Run) -> None:
    """Replicated files on real volumes."""
    run.script("scripts/check-files", LITEFS)


@part
def released(run: Run) -> None:
    """The data directories and backups of each release open whole."""
    run.script("scripts/check-released-data", LITEFS)


@part
def dashboard(run: Run) -> None:
    """The dashboard in Chromium."""
    run.script(BROWSER_PYTHON, "scripts/check-dashboard", LITEFS)


@part
def board(run: Run) -> None:
    """The example board in Chromium."""
    run.script(BROWSER_PYTHON, "scripts/check-board", LITEFS)


@part
def applications(run: Run) -> None:
    """Third-party applications under `litefs dev`."""
    run.script("scripts/check-applications", LITEFS)


@part
def rollouts(run: Run) -> None:
    """Good and bad releases of Django and knex in containers; upgrades of two clusters."""
    run.script("scripts/check-deploys", LITEFS)
    if older := path_from("scripts/other-version"):
        run.script("scripts/check-deploys", LITEFS, "--upgrade-from", older)
        os.environ["LITEFS_OLD_BIN"] = str(older)
        nextest(run.results, run.part, *TARGETS, "proxy::rolling::")
        del os.environ["LITEFS_OLD_BIN"]
    else:
        run.add("skipped", "no older version to upgrade from")


@part
def calls(run: Run) -> None:
    """Workers in seven languages mail nothing twice in 40 failovers. Without the waits, all do."""
    run.script("scripts/check-calls", LITEFS, "--control")
    run.script("scripts/check-calls", LITEFS)


@part
def platforms(run: Run) -> None:
    """The commands that `litefs init` prints, with Compose and with a kubelet; those for a Mac."""
    run.script("scripts/check-platforms", LITEFS)


@part
def sleep(run: Run) -> None:
    """systemd's socket activation wakes a sleeping cluster, in containers."""
    run.script("scripts/check-sleep", LITEFS)


@part
def starters(run: Run) -> None:
    """Django, FastAPI and SvelteKit, from `litefs dev` to a second deploy."""
    run.script("scripts/check-starters", LITEFS)


@part
def packaged(run: Run) -> None:
    """ntfy and Bugsink, from their own volume through `litefs init` to a second deploy."""
    run.script("scripts/check-packaged", LITEFS)


@part
def instructions(run: Run) -> None:
    """The instruction counts of the hot paths, against a baseline."""
    run.script("scripts/bench", "instructions")


@part
def commits(run: Run) -> None:
    """The commit paths with the system's SQLite and a new release. The night adds mptest."""
    release, script = run.sqlite_release, ["scripts/check-commits", LITEFS]
    if not path_from("scripts/sqlite-release", release):
        run.add("failed", f"the {release} SQLite cannot be installed")
        return
    for ended in together(*([*script, "system", release, "--path", path] for path in FUSE_PATHS)):
        run.results.read(run.part, ended)
    if run.is_nightly:
        run.script(*script, "--mptest", release)


@part
def sqlite(run: Run) -> None:
    """SQLite's own tests of files, locks and crashes, on both FUSE paths at once."""

    def command(path: str) -> list[str]:
        flags = ["--litefs", LITEFS, "--log", f"target/conformance-slice-{path}.log"]
        flags += ["--slice", "long" if run.is_nightly else "short"]
        return ["scripts/conformance", *flags, *(["--user-space"] if path == "user-space" else [])]

    if reason := why_no_mount():
        run.add("skipped", reason)
    elif not path_from("scripts/sqlite-source"):
        run.add("skipped", "its source cannot be fetched or built")
    else:
        for path, ended in zip(FUSE_PATHS, together(*map(command, FUSE_PATHS)), strict=True):
            run.results.read(f"{run.part}, {path}", ended)


@part
def kernel(run: Run) -> None:
    """A few integration tests on an old kernel, which has no passthrough."""
    run.script("scripts/kernels", "--short", failed=r"^test (.*) \.\.\. FAILED\s*$")


@part
def chaos(run: Run) -> None:
    """A slice of the chaos suite (jepsen/README.md).

    The suite repeats a run once if it did too little to prove anything, as on a busy machine.
    The programs of `linked` have a new release of SQLite, and the others have rusqlite's.
    """

    def suite(program: str, words: str, *flags: str) -> None:
        places = ["--litefs", LITEFS, "--work", "target/jepsen"]
        ended = foreground(program, *places, *flags, *words.split(), "--seconds", 6)
        # A failed run is named by the command that repeats it.
        before, _, commands = ended.output.partition("to see again what failed:")
        ended = ended._replace(output=before + re.sub(r"(?m)^  ", "failed: ", commands))
        run.results.read(
            run.part, ended, repeated=r"^(.*): once more, since ", skipped=r"^.+ skipped: .*"
        )

    if not (linked := path_from("scripts/link-suite", "target/debug", run.sqlite_release)):
        run.add("failed", f"the suite with the {run.sqlite_release} SQLite")
        linked = CHAOS_SUITE
    if run.is_nightly:
        if not (older := path_from("scripts/other-version")):
            run.add("failed", "the build of an older version")
        other = ["--other", older] if older else []
        suite(CHAOS_SUITE, "init --runs 39 --jobs 3 --pace-ms 300", *other)
        suite(linked, "sqlite --runs 30 --jobs 3 --pace-ms 100")
        suite(CHAOS_SUITE, "defaults --jobs 3 --pace-ms 100")
        suite(CHAOS_SUITE, "sleep --jobs 3")
    else:
        # A run without a fault allows no failed request. Its lease is long, so that a stall of the
        # machine is no fault.
        suite(CHAOS_SUITE, "init --only none --runs 1 --lease-ttl 10s --pace-ms 300")
        # This run has the lease of `init`. A stall only adds a failover to those of its fault.
        suite(linked, "init --only kill-primary --runs 1 --pace-ms 300")
        # Empty machines start beside sleepers, and a release comes in a sleep.
        suite(CHAOS_SUITE, "sleep --runs 1 --sleeps 3 --lease-ttl 10s")
    settings = "--jobs 2 --pace-ms 10 --passthrough on --write-forwarding off"
    suite(CHAOS_SUITE, f"slice --runs {32 if run.is_nightly else 4} {settings}")


@part
def mutants(run: Run) -> None:
    """The chaos suite must notice each rule that is switched off."""
    # With an example, Cargo gives the libraries the features of the tests, and reuses them.
    build = ["cargo", "build", "--workspace", "--bin", "litefs", "--example", "rebuild"]
    mutant = "target/mutants/litefs"
    # The second build only puts the ordinary binary back.
    steps = [[*build, "--features", "litefs/mutants"], ["install", "-D", LITEFS, mutant], build]
    if any(foreground(*step).code for step in steps):
        run.add("failed", "cargo build")
        return
    places = ["--litefs", mutant, "--work", "target/jepsen/mutants"]
    run.script(CHAOS_SUITE, *places, "mutants", "--budget", 900, failed=r"^not noticed: .*")
