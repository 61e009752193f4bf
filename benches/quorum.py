#!/usr/bin/env python3
"""Measures commits that wait for a majority: three nodes on this machine, `durability: quorum`, one
connection for each database.

Each node syncs its log before it acknowledges. Prints for each workload of sqlbench how many
transactions of one row a second there were, how long they took, and how much of that was the wait
for the others (`litefs_quorum_wait_seconds`). With several databases the rate is their sum, and the
times are those of the slowest.

usage: quorum.py [-n ROUNDS] [-s SECONDS] [-d DATABASES] [-w WORKLOAD,...] LITEFS [DIR]
"""

import argparse
import json
import os
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor

NODES = 3
PATIENCE = 30  # seconds
WAIT = "litefs_quorum_wait_seconds"


def ask(port: int, path: str) -> str:
    with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=5) as answer:
        return answer.read().decode()


def start(litefs: str, top: str, keys: str = "") -> tuple[list[subprocess.Popen[bytes]], str, int]:
    """Starts the nodes. Returns their processes and the primary's mount and port, once all vote."""
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(NODES)]
    ports = [s.getsockname()[1] for s in sockets]
    for s in sockets:
        s.close()
    urls = [f'"http://127.0.0.1:{port}"' for port in ports]
    running = []
    for i, port in enumerate(ports):
        home = os.path.join(top, f"node{i}")
        os.makedirs(os.path.join(home, "mnt"))
        with open(os.path.join(home, "litefs.yml"), "w") as config:
            config.write(keys)
            config.write(
                f'data: {{dir: "{home}/data"}}\nfuse: {{dir: "{home}/mnt"}}\nhttp: {{addr: "127.0.0.1:{port}"}}\ndurability: quorum\n'
                f"lease: {{type: raft, hostname: node{i}, advertise-url: {urls[i]}, peers: [{', '.join(urls)}]}}\n"
            )
        with open(os.path.join(home, "log"), "w") as log:
            running.append(
                subprocess.Popen(
                    [litefs, "mount", "-config", config.name],
                    stdout=log,
                    stderr=log,
                    stdin=subprocess.DEVNULL,
                )
            )
    deadline = time.monotonic() + PATIENCE
    while time.monotonic() < deadline:
        for i, port in enumerate(ports):
            try:
                cluster = json.loads(ask(port, "/v1/cluster"))
                is_primary = json.loads(ask(port, "/info"))["isPrimary"]
            except OSError:
                continue
            if is_primary and len(cluster["voters"]) == NODES and not cluster["isChanging"]:
                return running, os.path.join(top, f"node{i}", "mnt"), port
        time.sleep(0.05)
    stop(running)
    sys.exit(f"quorum: the nodes did not come up; see {top}/node*/log")


def stop(running: list[subprocess.Popen[bytes]]) -> None:
    for node in running:
        node.terminate()
    for node in running:
        node.wait()


def waited(port: int) -> list[float]:
    """Returns how many commits have waited, and for how many seconds."""
    lines = [line.split() for line in ask(port, "/metrics").splitlines() if line.startswith(WAIT)]
    return [
        sum(float(value) for name, value in lines if name.startswith(f"{WAIT}_{what}"))
        for what in ("count", "sum")
    ]


def write(command: list[str], database_count: int) -> tuple[float, list[float]]:
    """Runs sqlbench once for each database, all at a time. Returns the rate and the latencies."""
    with ThreadPoolExecutor(database_count) as pool:
        lines = pool.map(subprocess.check_output, [command] * database_count)
    rates, *latencies = zip(*(map(float, line.split()[1:]) for line in lines), strict=True)
    p50, p99, p90, p999, most = map(max, latencies)
    return sum(rates), [p50, p90, p99, p999, most]


def main() -> None:
    parser = argparse.ArgumentParser(description="measures commits that wait for a majority")
    parser.add_argument("-n", type=int, default=3, metavar="ROUNDS")
    parser.add_argument("-s", type=float, default=5, metavar="SECONDS", help="of each run")
    parser.add_argument("-d", type=int, default=1, metavar="DATABASES", help="written at a time")
    parser.add_argument(
        "-w",
        default="ins1-wal-normal,ins1-wal-normal@1000,ins1-wal-full,ins1-delete",
        metavar="WORKLOAD,...",
    )
    parser.add_argument("litefs")
    parser.add_argument("dir", nargs="?")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="litefs-quorum.", dir=args.dir) as top:
        exe = os.path.join(top, "sqlbench")
        source = os.path.join(os.path.dirname(os.path.abspath(__file__)), "sqlbench.c")
        subprocess.run(["cc", "-O2", "-o", exe, source, "-lsqlite3"], check=True)
        running, mount, port = start(os.path.abspath(args.litefs), top)
        try:
            print(
                f"{'workload':22}{'a second':>9}   microseconds: {'50 %':>6}{'90 %':>7}{'99 %':>7}{'99.9 %':>8}{'most':>8}{'mean wait':>11}"
            )
            for workload in args.w.split(","):
                for _ in range(args.n):
                    before = waited(port)
                    rate, numbers = write([exe, mount, workload, str(args.s)], args.d)
                    count, seconds = (b - a for a, b in zip(before, waited(port), strict=True))
                    print(
                        f"{workload:22}{rate:9.0f}{'':17}"
                        + "{:6.0f}{:7.0f}{:7.0f}{:8.0f}{:8.0f}".format(*numbers)
                        + f"{seconds / max(count, 1) * 1e6:11.0f}",
                        flush=True,
                    )
        finally:
            stop(running)


if __name__ == "__main__":
    main()
