"""Kills the primary of three nodes while every sync of every daemon is slow, and programs write
each database 20 times a second. Prints the time until a program gets the write lock of each
database on another node. LITEFS_BIN names the program (target/release/litefs).
"""

import argparse
import os
import sqlite3
import subprocess
import time
from contextlib import ExitStack, closing
from pathlib import Path

from litefs_tools.harness.nodes import Cluster
from litefs_tools.harness.processes import Process, scratch
from litefs_tools.harness.waiting import wait_for

SLOW_SYNCS = """
#include <sys/syscall.h>
#include <unistd.h>
static int slow(long call, int fd) {
  if (access(SWITCH, F_OK) == 0) usleep(SYNC_MS * 1000);
  return syscall(call, fd);
}
int fsync(int fd) { return slow(SYS_fsync, fd); }
int fdatasync(int fd) { return slow(SYS_fdatasync, fd); }
"""


def can_write(db: sqlite3.Connection) -> bool:
    try:
        return bool(db.executescript("BEGIN IMMEDIATE; ROLLBACK"))
    except sqlite3.OperationalError:
        return False


def measure(cluster: Cluster, names: list[str], switch: Path, stack: ExitStack) -> float:
    old, writers = cluster.primary, []
    others = [node for node in cluster.nodes if node is not old]
    for name in names:
        with closing(sqlite3.connect(old.mount / name)) as db:
            db.executescript("PRAGMA journal_mode=wal; CREATE TABLE t(v)")
        for node in others:
            node.catch_up(old, name)
        command = ["sqlite3", "-cmd", "PRAGMA synchronous=NORMAL", old.mount / name]
        writers.append(stack.enter_context(Process(command, cluster.top / f"{name}.log")))

    def write(seconds: float) -> None:
        for _ in range(round(seconds * 20)):
            for writer in writers:
                writer.write_line("INSERT INTO t VALUES(1);")
            time.sleep(0.05)

    write(0.5)
    switch.touch()
    write(3)
    left = [[sqlite3.connect(node.mount / name, timeout=0) for node in others] for name in names]
    for copies in left:
        for db in copies:
            stack.callback(db.close)
    stack.callback(switch.unlink)  # The last close of a database would wait for slow syncs.

    def are_all_writable() -> bool:
        left[:] = [copies for copies in left if not any(map(can_write, copies))]
        return not left

    old.process.child.kill()
    began = time.monotonic()
    wait_for("a failover", are_all_writable, 60, pause=0.01)
    return time.monotonic() - began


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("durability", nargs="?", default="async")
    parser.add_argument("databases", nargs="?", type=int, default=8)
    parser.add_argument("sync_ms", nargs="?", type=int, default=200)
    args = parser.parse_args()
    litefs = Path(os.environ.get("LITEFS_BIN", "target/release/litefs"))
    with scratch() as top, ExitStack() as stack:
        library, switch = top / "slow.so", top / "slow"
        flags = ["-shared", "-fPIC", f'-DSWITCH="{switch}"', f"-DSYNC_MS={args.sync_ms}"]
        command = ["cc", *flags, "-o", str(library), "-x", "c", "-"]
        subprocess.run(command, input=SLOW_SYNCS, text=True, check=True)
        settings, env = {"durability": args.durability}, {"LD_PRELOAD": str(library)}
        cluster = stack.enter_context(Cluster(litefs, top, 3, settings, env))
        names = [f"{number}.db" for number in range(args.databases)]
        took = measure(cluster, names, switch, stack)
        print(f"all databases take writes after {took:.2f} s", flush=True)
