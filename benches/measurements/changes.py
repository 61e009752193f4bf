"""Measures the feed of changes: its start, its delay, and what its listeners cost.

usage: changes.py [--mib MIB ...] [--listeners N] [--seconds S] [--rounds N] LITEFS [DIR]
"""

import argparse
import contextlib
import itertools
import multiprocessing
import os
import selectors
import socket
import sqlite3
import statistics
import time
from collections.abc import Iterator
from pathlib import Path

from litefs_tools.harness.nodes import Cluster, Node
from litefs_tools.harness.processes import scratch
from litefs_tools.harness.waiting import LONG_PATIENCE, wait_for

DB = "a.db"
CHANGES = f"/v1/changes?db={DB}"
ROWS_PER_MIB = 4000
SAMPLE_COUNT = 300
CORES = sorted(os.sched_getaffinity(0))


def listen(node: Node, path: str) -> socket.socket:
    stream = socket.create_connection(("127.0.0.1", node.port), timeout=600)
    stream.sendall(f"GET {path} HTTP/1.0\r\n\r\n".encode())
    return stream


def fill(db: sqlite3.Connection, mib: int) -> None:
    (have,) = db.execute("SELECT ifnull(max(id), 0) FROM t").fetchone()
    for _ in range(have // ROWS_PER_MIB, mib):
        db.execute(
            "WITH RECURSIVE n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n WHERE i < ?)"
            "INSERT INTO t(v) SELECT randomblob(240) FROM n",
            (ROWS_PER_MIB,),
        )


def update(db: sqlite3.Connection, no: int, mib: int) -> None:
    row_id = no * 7919 % (mib * ROWS_PER_MIB) + 1
    db.execute("UPDATE t SET v = randomblob(240) WHERE id = ?", (row_id,))


def start_and_delay(db: sqlite3.Connection, replica: Node, mib: int) -> str:
    """Starts a feed. It has started once an event names a row, and not the whole table."""
    began, cpu, memory = (
        time.monotonic(),
        replica.process.cpu_seconds(),
        replica.process.memory_mb("RssAnon"),
    )
    with listen(replica, CHANGES) as changes, changes.makefile("rb") as lines:
        events = (line for line in lines if line.startswith(b"data: "))
        while b'"rowid"' not in next(events):
            time.sleep(0.01 + (time.monotonic() - began) / 50)
            update(db, 0, mib)
        start = (
            f"{time.monotonic() - began:.2f} s | {replica.process.cpu_seconds() - cpu:.2f} s | "
            f"{replica.process.memory_mb('RssAnon') - memory:.1f} MB"
        )
        # `/events` reports a position as soon as the replica has applied it.
        with listen(replica, "/events") as applied, applied.makefile("rb") as positions:
            next(line for line in positions if b'"init"' in line)
            commits = (line for line in positions if b'"tx"' in line)
            # Each commit is timed on one stream only. A wait for the other would hide a delay.
            times: list[list[float]] = [[], []]
            for no in range(2 * SAMPLE_COUNT):
                timed, other = (events, commits) if no % 2 else (commits, events)
                update(db, no, mib)
                committed = time.perf_counter()
                next(timed)
                times[no % 2].append((time.perf_counter() - committed) * 1000)
                next(other)
    to_apply, to_event = map(statistics.median, times)
    return f"{start} | {to_apply:.2f} ms | {to_event:.2f} ms"


def pin(pid: int, half: int) -> None:
    """Gives a process one half of the cores, so that primary and replica are as on two machines."""
    for task in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(ProcessLookupError):
            os.sched_setaffinity(int(task.name), CORES[half::2] or CORES)


def drain(streams: list[socket.socket]) -> None:
    pin(os.getpid(), 1)
    selector = selectors.DefaultSelector()
    for stream in streams:
        selector.register(stream, selectors.EVENT_READ, stream)
    while True:
        for key, _ in selector.select():
            key.data.recv(1 << 20)


@contextlib.contextmanager
def listeners(node: Node, name: str, count: int) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        streams = []
        for _ in range(count):
            streams.append(stack.enter_context(listen(node, f"/v1/changes?db={name}")))
            assert b" 200 " in streams[-1].recv(4096)
        reader = multiprocessing.get_context("fork").Process(target=drain, args=(streams,))
        reader.start()
        stack.callback(reader.kill)
        yield


@contextlib.contextmanager
def database(primary: Node, name: str) -> Iterator[sqlite3.Connection]:
    db = sqlite3.connect(primary.mount / name, isolation_level=None, timeout=60)
    with contextlib.closing(db):
        db.executescript(
            "PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF;"
            "CREATE TABLE t(id INTEGER PRIMARY KEY, v)"
        )
        yield db


def rates(
    db: sqlite3.Connection, name: str, primary: Node, replica: Node, seconds: float
) -> tuple[float, float]:
    """Returns commits a second on the primary and on the replica."""
    began, count = time.monotonic(), 0
    while (took := time.monotonic() - began) < seconds:
        update(db, count := count + 1, 1)
    replica.catch_up(primary, name)
    return count / took, count / (time.monotonic() - began)


def compare_listeners(primary: Node, replica: Node, args: argparse.Namespace) -> None:
    """Each number of listeners has its own database, because a feed outlives its listeners. The
    databases are written in short turns and in every order, so noise and compaction hit all."""
    found: dict[int, list[tuple[float, float]]] = {0: [], 1: [], args.listeners: []}
    with contextlib.ExitStack() as stack:
        dbs = {count: stack.enter_context(database(primary, f"{count}.db")) for count in found}
        for count, db in dbs.items():
            fill(db, 1)
            replica.catch_up(primary, f"{count}.db")
            stack.enter_context(listeners(replica, f"{count}.db", count))
        orders = itertools.cycle(itertools.permutations(found))
        for count in itertools.chain(*itertools.islice(orders, args.rounds)):
            found[count].append(rates(dbs[count], f"{count}.db", primary, replica, args.seconds))
    print("| listeners on the replica | commits a second; ratio (quartiles) | applied a second |")
    for count, turns in found.items():
        cells = []
        for at in (0, 1):
            ratios = [it[at] / plain[at] for it, plain in zip(turns, found[0], strict=True)]
            low, middle, high = statistics.quantiles(ratios)
            rate = statistics.median(it[at] for it in turns)
            cells.append(f"{rate:,.0f}; {middle:.2f} ({low:.2f} to {high:.2f})")
        print(f"| {count:,} | {' | '.join(cells)} |", flush=True)


def has_feed(node: Node) -> bool:
    for task in Path(f"/proc/{node.process.child.pid}/task").iterdir():
        with contextlib.suppress(OSError):
            if (task / "comm").read_text() == "feed\n":
                return True
    return False


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("litefs", type=Path)
    parser.add_argument("dir", nargs="?")
    parser.add_argument("--mib", type=int, nargs="*", default=[1, 1024, 10240])
    parser.add_argument("--listeners", type=int, default=1000)
    parser.add_argument("--seconds", type=float, default=1)
    parser.add_argument("--rounds", type=int, default=24)
    args = parser.parse_args()
    with scratch(args.dir) as top, Cluster(args.litefs, top) as cluster:
        primary, replica = cluster.primary, cluster.add_replica()
        pin(os.getpid(), 0)
        pin(primary.process.child.pid, 0)
        pin(replica.process.child.pid, 1)
        compare_listeners(primary, replica, args)
        print("\n| MiB | start | its CPU time | its memory | commit to apply | commit to event |")
        with database(primary, DB) as db:
            for mib in sorted(args.mib):
                fill(db, mib)
                replica.catch_up(primary, DB)
                wait_for(
                    "the last feed to end", lambda: not has_feed(replica), LONG_PATIENCE, pause=0.5
                )
                print(f"| {mib} | {start_and_delay(db, replica, mib)} |", flush=True)
