#!/usr/bin/env python3
"""Measures what TLS between nodes costs: the same work with and without a secret, in turns.

usage: tls.py [-n ROUNDS] [--mib MIB] LITEFS [DIR]
"""

import argparse
import json
import os
import sqlite3
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable
from contextlib import closing

from quorum import start, stop

COMMITS = 2000
PATIENCE = 300  # seconds


def connect(mount: str, name: str) -> sqlite3.Connection:
    return sqlite3.connect(f"{mount}/{name}", isolation_level=None, timeout=30)


def wait_for(is_so: Callable[[], bool], pause: float) -> None:
    deadline = time.monotonic() + PATIENCE
    while not is_so():
        if time.monotonic() > deadline:
            raise TimeoutError("a replica does not follow")
        time.sleep(pause)


def seconds(work: Callable[[], object]) -> float:
    began = time.perf_counter()
    work()
    return time.perf_counter() - began


def position(mount: str, name: str) -> str | None:
    try:
        with open(f"{mount}/{name}-pos") as file:
            return file.read()
    except OSError:
        return None


def lag_ms(writer: sqlite3.Connection, replica: str) -> float:
    """Returns the median time from the start of an insert until a replica's reader sees the row."""
    with closing(connect(replica, "a.db")) as reader:

        def insert_and_see() -> None:
            row = writer.execute("INSERT INTO t VALUES(1)").lastrowid
            newest = "SELECT max(rowid) FROM t"
            wait_for(lambda: reader.execute(newest).fetchall() == [(row,)], 0.00002)

        times = []
        for _ in range(COMMITS // 10):
            time.sleep(0.01)
            times.append(seconds(insert_and_see))
    return statistics.median(times) * 1000


def copy_rate(litefs: str, top: str, keys: str, mib: int, mount: str, url: str) -> float:
    """Returns the MB a second at which a new node gets a database."""
    with closing(connect(mount, "big.db")) as db:
        db.executescript(
            "CREATE TABLE t(v); WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT"
            f" {mib}) INSERT INTO t SELECT randomblob(1 << 20) FROM n"
        )
    goal = position(mount, "big.db")
    wait_for(lambda: all(position(f"{top}/node{i}/mnt", "big.db") == goal for i in range(3)), 0.1)
    os.sync()
    lease = {"type": "static", "candidate": False, "advertise-url": url}
    with open(f"{top}/new.yml", "w") as config:
        config.write(f"{keys}data: {{dir: {top}/new/data}}\nfuse: {{dir: {top}/new/mnt}}\n")
        config.write(f'http: {{addr: "127.0.0.1:0"}}\nlease: {json.dumps(lease)}\n')
    node = subprocess.Popen([litefs, "mount", "-config", config.name], stderr=subprocess.DEVNULL)
    try:
        took = seconds(lambda: wait_for(lambda: position(f"{top}/new/mnt", "big.db") == goal, 0.02))
    finally:
        stop([node])
    return mib * 2**20 / 1e6 / took


def measure(litefs: str, top: str, has_secret: bool, mib: int) -> list[float]:
    subprocess.run([litefs, "secret", "new", f"{top}/secret"], check=True, capture_output=True)
    keys = f"security: {{secret-file: {top}/secret}}\n" if has_secret else ""
    running, mount, port = start(litefs, top, keys)
    url = f"http://127.0.0.1:{port}"
    try:
        with closing(connect(mount, "a.db")) as db:
            db.executescript("PRAGMA journal_mode=wal; PRAGMA synchronous=1; CREATE TABLE t(v)")
            times = [seconds(lambda: db.execute("INSERT INTO t VALUES(1)")) for _ in range(COMMITS)]
        to_async = [litefs, "cluster", "durability", "async", "-url", url]
        subprocess.run(to_async, check=True, stdout=subprocess.DEVNULL)
        with closing(connect(mount, "a.db")) as db:
            db.execute("PRAGMA synchronous=1")
            lag = lag_ms(db, min({f"{top}/node0/mnt", f"{top}/node1/mnt"} - {mount}))
        return [lag, statistics.median(times) * 1000, copy_rate(litefs, top, keys, mib, mount, url)]
    finally:
        stop(running)


def main() -> None:
    parser = argparse.ArgumentParser(description="measures what TLS between nodes costs")
    parser.add_argument("-n", type=int, default=3, metavar="ROUNDS")
    parser.add_argument("--mib", type=int, default=1024, help="size of the database that is copied")
    parser.add_argument("litefs")
    parser.add_argument("dir", nargs="?")
    args = parser.parse_args()
    rounds: list[list[float]] = []
    for has_secret in [False, True] * args.n:
        with tempfile.TemporaryDirectory(prefix="litefs-tls.", dir=args.dir) as top:
            rounds.append(measure(os.path.abspath(args.litefs), top, has_secret, args.mib))
    print(f"{'median (least to most)':28}{'without TLS':>26}{'with TLS':>26}")
    names = ["replication lag, ms", "quorum commit, ms", f"copy of {args.mib} MiB, MB/s"]
    for name, values in zip(names, zip(*rounds, strict=True), strict=True):
        sides = [values[0::2], values[1::2]]
        cells = [f"{statistics.median(s):.3g} ({min(s):.3g} to {max(s):.3g})" for s in sides]
        print(f"{name:28}{cells[0]:>26}{cells[1]:>26}")


if __name__ == "__main__":
    main()
