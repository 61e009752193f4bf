"""Writes databases in a mount, and records their states.

SQLite itself reads the pages of a state, so the record does not depend on litefs's checksums.
"""

import contextlib
import hashlib
import sqlite3
import threading
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

from .nodes import Node
from .waiting import PATIENCE, wait_for

ROWS = "with recursive c(i) as (select 1 union all select i + 1 from c where i < {})"


def file_digest(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha1").hexdigest()


def timestamp(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).isoformat(timespec="milliseconds")[:-6] + "Z"


def insertion(row_count: int, row_len: int) -> str:
    return f"{ROWS.format(row_count)} insert into t(x) select randomblob({row_len}) from c"


class State(NamedTuple):
    pos: str
    digest: str  # of all pages
    time: float  # after this commit, and before the next one
    page_size: int  # as in the header, where 1 means 65536
    len: int

    @property
    def txid(self) -> str:
        return self.pos[:16]

    def key(self) -> tuple[str, str]:
        """Returns what `BackupFixture.restore` must return for this state."""
        return self.pos, self.digest


class Database:
    """Each call opens the file and closes it again, so that the node can be paused in between."""

    def __init__(self, node: Node, name: str) -> None:
        self.node, self.name, self.path = node, name, node.mount / name

    def connect(self) -> contextlib.closing[sqlite3.Connection]:
        return contextlib.closing(sqlite3.connect(self.path, PATIENCE, isolation_level=None))

    def execute(self, script: str) -> None:
        with self.connect() as connection:
            connection.executescript(script)

    def query(self, sql: str) -> Any:
        with self.connect() as connection:
            return connection.execute(sql).fetchone()[0]

    def create(self, page_size: int = 4096, mode: str = "wal") -> "Database":
        pragmas = f"pragma page_size = {page_size}; pragma journal_mode = {mode}"
        self.execute(f"{pragmas}; create table t(id integer primary key, x)")
        return self

    def insert(self, row_count: int = 1, row_len: int = 1000) -> State:
        self.execute(insertion(row_count, row_len))
        return self.state()

    def grow(self, megabytes: int) -> None:
        """Adds data in transactions that fit into the log."""
        for _ in range(megabytes // 2):
            self.execute(insertion(500, 4000))

    def rows(self) -> list[tuple[int, bytes]]:
        with self.connect() as connection:
            return connection.execute("select id, x from t order by id").fetchall()

    def state(self) -> State:
        """No program may write meanwhile."""
        while True:
            pos = self.node.position(self.name) or ""
            with self.connect() as connection:
                pages = connection.serialize()
            if pos == (self.node.position(self.name) or ""):
                break
        # Times in a backup are in milliseconds. Two commits must not share one.
        time.sleep(0.002)
        digest, page_size = hashlib.sha1(pages).hexdigest(), int.from_bytes(pages[16:18])
        state = State(pos.strip(), digest, time.time(), page_size, len(pages))
        time.sleep(0.002)
        return state


@contextlib.contextmanager
def writing(db: Database, sql: str = insertion(1, 1000)) -> Iterator[list[State]]:
    """Commits in a thread for as long as the context lasts. The list has each state."""
    states, errors, done = [db.state()], list[Exception](), threading.Event()

    def write() -> None:
        try:
            while not done.wait(0.01):
                db.execute(sql)
                states.append(db.state())
        except Exception as error:
            errors.append(error)

    thread = threading.Thread(target=write, daemon=True)
    thread.start()
    try:
        wait_for("the first commit", lambda: len(states) > 1 or errors)
        yield states
    finally:
        done.set()
        thread.join()
    if errors:
        raise errors[0]
