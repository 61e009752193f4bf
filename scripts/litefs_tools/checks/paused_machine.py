"""paused-machine [KERNEL]: stops and continues a QEMU machine (scripts/vm) with three nodes in it.

1. A healthy cluster refuses no commit, although its machine is paused and its wall clock is set.
2. A primary that reaches no majority after a pause does not go by the rest of its lease.

LITEFS_BIN names the binary (target/debug/litefs). The exit codes are those of scripts/vm.
"""

import contextlib
import http.client
import http.server
import os
import signal
import socket
import sqlite3
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from litefs_tools.harness.checks import Outcomes
from litefs_tools.harness.errors import expect
from litefs_tools.harness.nodes import Node
from litefs_tools.harness.paths import SCRIPTS, TOP
from litefs_tools.harness.waiting import wait_for

SCRIPT = SCRIPTS / "paused-machine"
LITEFS = os.path.abspath(os.environ.get("LITEFS_BIN", TOP / "target/debug/litefs"))
# In seconds. An emulated machine is too slow for the default lease.
LEASE = 10
PAUSE = LEASE + 2
PATIENCE = 180
ASK_FOR_PAUSE = "the host pauses the machine"
# The machine has a network of its own, so these ports are free. Node n adds n to the first two.
API_PORT, PROXY_PORT, PROGRAM_PORT = 20200, 8080, 3000
NODES = range(3)


def host(kernel: str) -> int:
    """Runs this script in a machine, and pauses the machine whenever it asks."""
    with tempfile.TemporaryDirectory() as folder, socket.socket(socket.AF_UNIX) as monitor:
        path = f"{folder}/monitor"
        vm = str(SCRIPT.with_name("vm"))
        command = [vm, kernel, "--monitor", path, "--", str(SCRIPT), "--guest"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as machine:
            is_connected = False
            for line in machine.stdout or []:
                print(line, end="", flush=True)
                if line.strip() != ASK_FOR_PAUSE:
                    continue
                if not is_connected:
                    monitor.connect(path)
                    is_connected = True
                monitor.sendall(b"stop\n")
                time.sleep(PAUSE)
                monitor.sendall(b"cont\n")
        return machine.returncode


class Program(http.server.BaseHTTPRequestHandler):
    """Stands behind the proxies, and answers every request with 204."""

    def do_GET(self) -> None:
        self.send_response_only(204)
        self.end_headers()

    do_POST = do_GET


def pause() -> None:
    """Returns once the host has paused and resumed this machine."""

    def offset() -> float:
        return int(Path("/sys/class/rtc/rtc0/since_epoch").read_text()) - time.monotonic()

    before = offset()
    print(ASK_FOR_PAUSE, flush=True)
    wait_for("the pause", lambda: offset() > before + PAUSE / 2, PATIENCE, pause=0.1)
    time.sleep(0.01)  # A node reads the host's clock at most once in this time.


def start() -> list[Node]:
    nodes = [Node(Path(LITEFS), Path.cwd() / f"n{node}", API_PORT + node) for node in NODES]
    proxy = {"target": f"127.0.0.1:{PROGRAM_PORT}", "db": "quorum.db"}
    for port, node in enumerate(nodes, PROXY_PORT):
        own = {"proxy": {**proxy, "addr": f"127.0.0.1:{port}"}, "lease": {"ttl": f"{LEASE}s"}}
        node.configure(nodes, own)
        node.start()
    return nodes


def cluster(*words: str) -> str:
    command = [LITEFS, "cluster", *words, "--url", f"http://127.0.0.1:{API_PORT}"]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


def all_vote() -> bool:
    time.sleep(2)  # Each start of a program takes the processor from the nodes.
    try:
        return cluster("list").split().count("voter") == len(NODES) - 1
    except subprocess.CalledProcessError:
        return False


def has_logged(node: int, text: str) -> bool:
    return text in Path(f"n{node}/log").read_text()


def create(path: str) -> sqlite3.Connection:
    db = sqlite3.connect(path, timeout=60, isolation_level=None, check_same_thread=False)
    db.executescript("PRAGMA journal_mode=WAL; PRAGMA synchronous=NORMAL; CREATE TABLE t(x)")
    return db


def status(port: int, method: str, path: str) -> int:
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as link:
        link.request(method, path, headers={"Litefs-Consistency": "strong"})
        return link.getresponse().status


def statuses(node: int) -> list[int]:
    """Sends a strong read, a write and a replica's question for positions, all at once."""
    requests = [
        (PROXY_PORT + node, "GET", "/"),
        (PROXY_PORT + node, "POST", "/"),
        (API_PORT + node, "GET", "/v1/positions?db=quorum.db"),
    ]
    with ThreadPoolExecutor(len(requests)) as pool:
        return list(pool.map(lambda request: status(*request), requests))


def healthy_cluster_goes_on(primary: int) -> str:
    cluster("durability", "quorum", "--db", "quorum.db")
    db = create(f"n{primary}/mnt/quorum.db")
    done = threading.Event()

    def write() -> int:
        while not done.wait(0.02):
            db.execute("INSERT INTO t VALUES (1)")
        return db.execute("SELECT count(*) FROM t").fetchone()[0]

    with ThreadPoolExecutor() as pool:
        writer = pool.submit(write)
        try:
            pause()
            answers = statuses(primary)
            for step in (3600, -3600):
                time.clock_settime(time.CLOCK_REALTIME, time.time() + step)
                answers += statuses(primary)
            time.sleep(LEASE / 2)  # A lease that was shortened ends in this time.
        finally:
            done.set()
    is_well = max(answers) < 300 and not has_logged(primary, "no longer the primary")
    expect(is_well, f"the role has moved, or a request has failed: HTTP {answers}")
    return f"it takes all {writer.result()} commits"


def lone_primary_stops(primary: int, others: list[Node]) -> str:
    db = create(f"n{primary}/mnt/async.db")
    db.execute("PRAGMA busy_timeout=500")
    for other in others:
        other.process.child.send_signal(signal.SIGSTOP)
    before = statuses(primary)
    pause()
    resumed = last_commit = time.monotonic()
    with ThreadPoolExecutor() as pool, contextlib.suppress(sqlite3.OperationalError):
        asked = pool.submit(statuses, primary)
        while last_commit < resumed + LEASE:
            db.execute("INSERT INTO t VALUES (1)")
            last_commit = time.monotonic()
            time.sleep(0.1)
    after, took = asked.result(), last_commit - resumed
    expect(max(before) < 300, f"it does not go by its lease before the pause: HTTP {before}")
    expect(min(after) >= 400, f"it does not refuse after the pause: HTTP {after}")
    figures = f"async commits end after {took:.1f} s of a lease of {LEASE} s"
    expect(took < LEASE / 2, figures)
    return figures


def guest() -> int:
    """Runs the checks. The nodes and their mounts end with the machine."""
    if "/run/data" != os.environ.get("TMPDIR"):
        sys.exit("--guest sets the clock, and is only for a machine of scripts/vm")
    os.chdir(tempfile.mkdtemp())
    program = http.server.ThreadingHTTPServer(("127.0.0.1", PROGRAM_PORT), Program)
    threading.Thread(target=program.serve_forever, daemon=True).start()
    nodes = start()
    outcomes, is_well = Outcomes(), False
    try:
        wait_for("three voters", all_vote, PATIENCE, pause=0.1)
        primary = next(node for node in NODES if has_logged(node, "this node is the primary"))
        others = nodes[:primary] + nodes[primary + 1 :]
        with outcomes.check("a healthy cluster goes on") as figures:
            figures.append(healthy_cluster_goes_on(primary))
        if not outcomes["failed"]:
            with outcomes.check("a lone primary stops") as figures:
                figures.append(lone_primary_stops(primary, others))
        is_well = not outcomes["failed"]
    finally:
        for node in NODES:
            nodes[node].process.child.kill()
            if not is_well:
                print(f"node {node}:", nodes[node].process.logged()[-1500:], flush=True)
    return outcomes.finish()


def main() -> None:
    argument = sys.argv[1] if len(sys.argv) > 1 else "6.1"
    if argument == "--guest":
        sys.exit(guest())
    sys.exit(__doc__ if argument.startswith("-") else host(argument))
