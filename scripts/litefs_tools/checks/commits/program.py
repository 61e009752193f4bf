"""Takes each way in which SQLite commits, and prints what it has seen as JSON.

usage: program.py apsw|sqlite3 MODE PATH [MODE PATH ...]

Each database must exist, with the `SCHEMA`. The statements give the same rows in any directory.
"""

import importlib
import json
import sys
import time
import zlib
from contextlib import closing, suppress
from typing import Any, NamedTuple

BUSY_MS = 60_000
SCHEMA = "CREATE TABLE t(id INTEGER PRIMARY KEY, tag, body); CREATE INDEX tags ON t(tag)"


class Mode(NamedTuple):
    journal: str
    synchronous: str
    page_size: int = 4096
    # Without "powersafe overwrite", SQLite repeats a commit frame up to the end of its sector, and
    # splits the write that crosses that end (`walFrames` and `walWriteToLog` in wal.c).
    psow: int = 1


MODES = {
    "wal": Mode("wal", "normal"),
    "wal-padded": Mode("wal", "full", page_size=1024, psow=0),
    "delete": Mode("delete", "full"),
    "truncate": Mode("truncate", "normal"),
    "persist": Mode("persist", "full", page_size=1024, psow=0),
}


def insert(count: int, length: int) -> str:
    return (
        f"WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < {count}) "
        f"INSERT INTO t(tag, body) SELECT i * 37 % 101, printf('%.*c', {length}, char(65 + i % 26)) FROM n"
    )


def change(mark: str) -> str:
    return f"UPDATE t SET body = '{mark}' || substr(body, 1, length(body) - 1)"


SMALL = [insert(1, 20), insert(1, 9000), "UPDATE t SET tag = tag + 1 WHERE id = 1"]
# A page that leaves the cache a second time overwrites its frame. The commit then writes the
# headers again, with new checksums (`walRewriteChecksums`).
SPILLING = ["BEGIN IMMEDIATE", insert(60, 900), change("a"), change("b"), "COMMIT"]
# The frames after a savepoint are written again, and some stay behind the commit frame.
SAVEPOINTS = [
    *("BEGIN IMMEDIATE", change("c"), "SAVEPOINT s", insert(60, 900), change("d")),
    *("ROLLBACK TO s", insert(2, 900), "COMMIT"),
]
ROLLED_BACK = ["BEGIN IMMEDIATE", change("e"), "ROLLBACK"]
# After a reset, frames go over those of the round before.
RESETS = ["PRAGMA wal_checkpoint(RESTART)", *SMALL[:2], "PRAGMA wal_checkpoint(TRUNCATE)"]
SHRINKING = ["DELETE FROM t WHERE id % 3 = 0", "VACUUM"]
STATEMENTS = [*SMALL, *SPILLING, *SAVEPOINTS, *ROLLED_BACK, SMALL[0], *RESETS, *SHRINKING, SMALL[0]]


def content(db: Any) -> str:
    rows = list(db.execute("SELECT * FROM t ORDER BY id"))
    return f"{len(rows)} rows with the CRC {zlib.crc32(repr(rows).encode()):08x}"


def salt(path: str) -> bytes:
    """Returns the salt of a database's WAL, which each reset changes. It is empty without a WAL."""
    with suppress(FileNotFoundError), open(f"{path}-wal", "rb") as wal:
        return wal.read(24)[16:]
    return b""


def connect(driver: Any, uri: str) -> Any:
    if driver.__name__ == "sqlite3":
        return driver.connect(uri, uri=True, isolation_level=None)
    return driver.Connection(uri, flags=driver.SQLITE_OPEN_READWRITE | driver.SQLITE_OPEN_URI)


def execute(db: Any, statement: str) -> None:
    """Repeats a busy checkpoint. On a replica it stays busy until the node borrows again."""
    if "checkpoint" not in statement:
        list(db.execute(statement))
        return
    deadline = time.monotonic() + 60
    while is_busy(db, statement):
        if time.monotonic() > deadline:
            sys.exit(f"{statement} stays busy")
        db.execute("BEGIN IMMEDIATE")
        db.execute("COMMIT")


def is_busy(db: Any, checkpoint: str) -> bool:
    """Tries a checkpoint. It waits only briefly, because the loan may end meanwhile."""
    list(db.execute("PRAGMA busy_timeout=200"))
    [(busy, _, _)] = db.execute(checkpoint)
    list(db.execute(f"PRAGMA busy_timeout={BUSY_MS}"))
    return bool(busy)


def write(driver: Any, mode: Mode, path: str) -> dict[str, Any]:
    with closing(connect(driver, f"file:{path}?psow={mode.psow}")) as db:
        pragmas = [f"busy_timeout={BUSY_MS}", "cache_size=5", f"synchronous={mode.synchronous}"]
        # The other two modes are those of the file.
        if mode.journal not in ("wal", "delete"):
            pragmas.append(f"journal_mode={mode.journal}")
        for pragma in pragmas:
            list(db.execute(f"PRAGMA {pragma}"))
        states, salts = [], set()
        for statement in STATEMENTS:
            try:
                execute(db, statement)
                # A query would empty the cache, and so change the transaction's writes.
                if not db.in_transaction:
                    states.append(content(db))
            except driver.Error as error:
                sys.exit(f"{path}: {error}, at {statement[:60]}")
            salts.add(salt(path))
        [release] = db.execute("SELECT sqlite_version(), sqlite_source_id()")
        return {"release": release, "states": states, "rounds": len(salts - {b""})}


if __name__ == "__main__":
    driver, tasks = importlib.import_module(sys.argv[1]), sys.argv[2:]
    pairs = zip(tasks[::2], tasks[1::2], strict=True)
    print(json.dumps({mode: write(driver, MODES[mode], path) for mode, path in pairs}))
