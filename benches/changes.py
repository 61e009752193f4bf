#!/usr/bin/env python3
"""Measures the feed of changes: its start, its delay, and what its listeners cost.

usage: changes.py [--mib MIB ...] [--listeners N] [--seconds S] LITEFS [DIR]
"""

import argparse
import contextlib
import multiprocessing
import os
import selectors
import socket
import sqlite3
import statistics
import time
from collections.abc import Iterator
from pathlib import Path

from harness.nodes import Cluster, Node
from harness.processes import scratch, wait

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


def spin() -> None:
    pin(os.getpid(), 1)
    os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
    while True:
        pass


@contextlib.contextmanager
def busy_core() -> Iterator[None]:
    """Fills the idle time of the replica's core. Virtual cores may share a physical one, and the
    primary would then be slower whenever the replica has more to do."""
    spinner = multiprocessing.get_context("fork").Process(target=spin)
    spinner.start()
    try:
        yield
    finally:
        spinner.kill()


@contextlib.contextmanager
def listeners(node: Node, count: int) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        streams = []
        for _ in range(count):
            streams.append(stack.enter_context(listen(node, CHANGES)))
            assert b" 200 " in streams[-1].recv(4096)
        reader = multiprocessing.get_context("fork").Process(target=drain, args=(streams,))
        reader.start()
        stack.callback(reader.kill)
        yield


def rates(db: sqlite3.Connection, primary: Node, replica: Node, seconds: float) -> list[float]:
    """Returns commits a second on the primary and on the replica, and the primary's CPU time for
    each in microseconds."""
    began, cpu, count = time.monotonic(), primary.process.cpu_seconds(), 0
    while (took := time.monotonic() - began) < seconds:
        update(db, count := count + 1, 1)
    replica.catch_up(primary, DB)
    cpu_us = (primary.process.cpu_seconds() - cpu) / count * 1e6
    return [count / took, count / (time.monotonic() - began), cpu_us]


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
    parser.add_argument("--mib", type=int, nargs="+", default=[1, 1024, 10240])
    parser.add_argument("--listeners", type=int, default=1000)
    parser.add_argument("--seconds", type=float, default=5)
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    with scratch(args.dir) as top, Cluster(args.litefs, top) as cluster:
        primary, replica = cluster.primary, cluster.add_replica()
        pin(os.getpid(), 0)
        pin(primary.process.child.pid, 0)
        pin(replica.process.child.pid, 1)
        path = primary.mount / DB
        with contextlib.closing(sqlite3.connect(path, isolation_level=None, timeout=60)) as db:
            db.executescript(
                "PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF;"
                "CREATE TABLE t(id INTEGER PRIMARY KEY, v)"
            )

            def settle(mib: int) -> None:
                fill(db, mib)
                replica.catch_up(primary, DB)
                wait("the last feed to end", lambda: not has_feed(replica), 0.5)

            rounds: dict[int, list[list[float]]] = {0: [], 1: [], args.listeners: []}
            for count in list(rounds) * args.rounds:
                if count == 0:
                    settle(1)
                    # Otherwise only the later runs would pay for compacting the one before.
                    rates(db, primary, replica, args.seconds)
                with busy_core(), listeners(replica, count):
                    rounds[count].append(rates(db, primary, replica, args.seconds))
            print(
                "| listeners on the replica | commits a second | applied a second | primary's CPU a commit, µs |"
            )
            for count, results in rounds.items():
                medians = (f"{statistics.median(it):.0f}" for it in zip(*results, strict=True))
                print(f"| {count} | {' | '.join(medians)} |", flush=True)
            print(
                "\n| MiB | start | its CPU time | its memory | commit to apply | commit to event |"
            )
            for mib in sorted(args.mib):
                settle(mib)
                print(f"| {mib} | {start_and_delay(db, replica, mib)} |", flush=True)


if __name__ == "__main__":
    main()
