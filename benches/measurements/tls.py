"""Measures what TLS between nodes costs: the same work with and without a secret, in turns.

usage: tls.py [-n ROUNDS] [--mib MIB] LITEFS [DIR]
"""

import argparse
import os
import sqlite3
import statistics
import subprocess
import time
from contextlib import closing
from pathlib import Path

from litefs_tools.harness.nodes import Cluster
from litefs_tools.harness.processes import scratch, seconds
from litefs_tools.harness.waiting import LONG_PATIENCE, wait_for

COMMITS = 2000


def connect(mount: Path, name: str) -> sqlite3.Connection:
    return sqlite3.connect(mount / name, isolation_level=None, timeout=30)


def lag_ms(writer: sqlite3.Connection, replica: Path) -> float:
    """Returns the median time from the start of an insert until a replica's reader sees the row."""
    with closing(connect(replica, "a.db")) as reader:

        def insert_and_see() -> None:
            row = writer.execute("INSERT INTO t VALUES(1)").lastrowid
            newest = "SELECT max(rowid) FROM t"
            wait_for(
                "a row",
                lambda: reader.execute(newest).fetchall() == [(row,)],
                LONG_PATIENCE,
                pause=0.00002,
            )

        times = []
        for _ in range(COMMITS // 10):
            time.sleep(0.01)
            times.append(seconds(insert_and_see))
    return statistics.median(times) * 1000


def copy_rate(cluster: Cluster, mib: int) -> float:
    """Returns the MB a second at which a new node gets a database."""
    with closing(connect(cluster.primary.mount, "big.db")) as db:
        db.executescript(
            "CREATE TABLE t(v); WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT"
            f" {mib}) INSERT INTO t SELECT randomblob(1 << 20) FROM n"
        )
    for node in cluster.nodes:
        node.catch_up(cluster.primary, "big.db")
    os.sync()
    took = seconds(lambda: cluster.add_replica().catch_up(cluster.primary, "big.db"))
    return mib * 2**20 / 1e6 / took


def measure(litefs: Path, top: Path, has_secret: bool, mib: int) -> list[float]:
    subprocess.run([litefs, "secret", "new", f"{top}/secret"], check=True, capture_output=True)
    security = {"security": {"secret-file": f"{top}/secret"}} if has_secret else {}
    with Cluster(litefs, top, 3, {"durability": "quorum", **security}) as cluster:
        mount, url = cluster.primary.mount, cluster.primary.url
        with closing(connect(mount, "a.db")) as db:
            db.executescript("PRAGMA journal_mode=wal; PRAGMA synchronous=1; CREATE TABLE t(v)")
            times = [seconds(lambda: db.execute("INSERT INTO t VALUES(1)")) for _ in range(COMMITS)]
        to_async = [str(litefs), "cluster", "durability", "async", "-url", url]
        subprocess.run(to_async, check=True, stdout=subprocess.DEVNULL)
        with closing(connect(mount, "a.db")) as db:
            db.execute("PRAGMA synchronous=1")
            lag = lag_ms(db, min({node.mount for node in cluster.nodes} - {mount}))
        return [lag, statistics.median(times) * 1000, copy_rate(cluster, mib)]


def main() -> None:
    parser = argparse.ArgumentParser(description="measures what TLS between nodes costs")
    parser.add_argument("-n", type=int, default=3, metavar="ROUNDS")
    parser.add_argument("--mib", type=int, default=1024, help="size of the database that is copied")
    parser.add_argument("litefs")
    parser.add_argument("dir", nargs="?")
    args = parser.parse_args()
    rounds: list[list[float]] = []
    for has_secret in [False, True] * args.n:
        with scratch(args.dir) as top:
            rounds.append(measure(Path(args.litefs).resolve(), top, has_secret, args.mib))
    print(f"{'median (least to most)':28}{'without TLS':>26}{'with TLS':>26}")
    names = ["replication lag, ms", "quorum commit, ms", f"copy of {args.mib} MiB, MB/s"]
    for name, values in zip(names, zip(*rounds, strict=True), strict=True):
        sides = [values[0::2], values[1::2]]
        cells = [f"{statistics.median(s):.3g} ({min(s):.3g} to {max(s):.3g})" for s in sides]
        print(f"{name:28}{cells[0]:>26}{cells[1]:>26}")
