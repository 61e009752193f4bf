"""As on a plain directory, on a replica: the queries of SQLite's own tests.

Each of SQLite's test files writes its own data, so none can run on a replica. A file therefore
runs unedited on the primary, and second_reader.tcl repeats its queries on a replica. A second run
has both connections in one plain directory. The answers of the two runs must be equal.
"""

import shutil
import subprocess
from pathlib import Path

from litefs_tools.harness.errors import Failure
from litefs_tools.harness.install import run
from litefs_tools.harness.paths import TOP

from .cluster import Setup
from .tally import Tally

# Tests of queries, and of changes that an open reader must notice: schema, size, moved pages.
FILES = """
    select1 select2 select3 select4 select5 select6 select7 select8 selectA selectB selectC
    e_select where where2 where3 where4 where6 where8 where9 join join2 join3 join5
    subquery in in4 distinct orderby1 limit minmax count view with1 window1 rowvalue
    index index6 indexexpr1 without_rowid1 rowid types blob bigrow gencol1 json101
    insert update delete upsert1 trigger1 alter alter3 altercol altertab analyze reindex
    vacuum autovacuum fts3aa fts5phrase rtree1
""".split()
PER_FILE = 900  # seconds


def answers(home: Path, name: str, mode: str, writer: Path, reader: Path) -> dict[str, str]:
    """Runs a test file in `writer`. Returns what each query gave in `reader`, and how it ended."""
    script = next((home / "source").rglob(f"{name}.test"))
    wrapper = Path(__file__).with_name("second_reader.tcl")
    writer.mkdir(parents=True)
    try:
        done = subprocess.run(
            [home / "build/testfixture", wrapper, home / "source/test", script, mode, reader],
            cwd=writer,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            errors="replace",
            timeout=PER_FILE,
        )
    except subprocess.TimeoutExpired as error:
        raise Failure(f"{name}.test did not end within {PER_FILE} s in {writer}") from error
    shutil.rmtree(writer)
    lines = done.stderr.split("\n")
    found = dict(line.split("\t")[1:] for line in lines if line.startswith("query\t"))
    if not found:
        raise Failure(f"{name}.test ran no query in {reader}: {done.stderr[-400:]}")
    failures = [line for line in done.stdout.splitlines() if line.startswith("!Failures")]
    found["end"] = f"status {done.returncode} {failures}"
    return {f"{name} {case}": answer for case, answer in found.items()}


def check(setup: Setup, top: Path, names: list[str], tally: Tally) -> None:
    home = Path(run(TOP / "scripts/sqlite-source").strip())
    with setup.cluster(top) as cluster:
        for mode in ("delete", "wal"):
            plain: dict[str, str] = {}
            mount: dict[str, str] = {}
            for name in names:
                cluster.wait_until_ready()
                primary, replica, _ = cluster.in_order
                below = f"{name}-{mode}"
                try:
                    plain |= answers(home, name, mode, top / below, top / below)
                    mount |= answers(home, name, mode, primary.mount / below, replica.mount / below)
                except Failure as error:
                    tally.add(below, 1, [str(error)])
            error_count = sum(answer.startswith("error") for answer in plain.values())
            subject = (
                f"SQLite's queries, {mode} ({len(names)} files, {error_count} errors in plain)"
            )
            tally.compare(subject, plain, mount)
