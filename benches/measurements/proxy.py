"""Measures what the proxy costs: a program is called directly, through litefs, and through nginx,
in turns. The program is nginx too, and responds at once. A replica forwards the writes.

Needs nginx and wrk, in $PATH or as $NGINX and $WRK, and target/measure/litefs, or $LITEFS.
"""

import argparse
import os
import re
import shutil
import sqlite3
import statistics
import sys
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

from litefs_tools.harness.errors import Failure
from litefs_tools.harness.nodes import HTTP, Cluster
from litefs_tools.harness.paths import TARGET
from litefs_tools.harness.processes import Process, free_ports, listens, scratch
from litefs_tools.harness.programs import need, output
from litefs_tools.harness.waiting import wait_for

NGINX = """
worker_processes 1; daemon off; pid nginx.pid; %(user)s
events { worker_connections 4096; }
http {
  access_log off; keepalive_requests 1000000000;
  client_body_temp_path t1; proxy_temp_path t2; fastcgi_temp_path t3; uwsgi_temp_path t4; scgi_temp_path t5;
  upstream app { server 127.0.0.1:%(app)d; keepalive 256; keepalive_requests 1000000000; }
  server { listen 127.0.0.1:%(app)d; location / { default_type text/plain; return 200 "hello, this is the program\\n"; } }
  server { listen 127.0.0.1:%(plain)d; location / {
    proxy_http_version 1.1; proxy_set_header Connection ""; proxy_set_header Host $host;
    proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for; proxy_buffering off; proxy_pass http://app; } }
}
"""
POST = 'wrk.method = "POST"; wrk.body = "v=1"; wrk.headers["Content-Type"] = "application/x-www-form-urlencoded"'


def tool(name: str) -> str:
    found = os.environ.get(name.upper()) or shutil.which(name) or shutil.which(f"/usr/sbin/{name}")
    if not found:
        raise Failure("needs nginx and wrk (apt-get install nginx-light wrk)")
    return found


def start(top: Path, stack: ExitStack) -> dict[str, list[str]]:
    """Starts the program and two nodes. Returns the arguments of wrk for each row."""
    litefs = need(Path(os.environ.get("LITEFS", TARGET / "measure/litefs")))
    app, plain = free_ports(2)
    user = "user root;" if os.getuid() == 0 else ""
    (top / "nginx.conf").write_text(NGINX % {"user": user, "app": app, "plain": plain})
    nginx = [tool("nginx"), "-p", top, "-c", top / "nginx.conf", "-e", "stderr"]
    stack.enter_context(Process(nginx, top / "nginx.log"))
    cluster = Cluster(litefs, top, 0, own=lambda node: node.proxied(target=f"127.0.0.1:{app}"))
    primary, replica = stack.enter_context(cluster).primary, cluster.add_replica()
    cluster.wait_until_ready()
    ports = [primary.proxy_port, replica.proxy_port]
    for port in [app, *ports]:
        wait_for(f"port {port}", partial(listens, port), 20)
    # The database stays open, as in a program.
    db = stack.enter_context(closing(sqlite3.connect(primary.mount / "app.db")))
    db.executescript("PRAGMA journal_mode=wal; CREATE TABLE t(v); INSERT INTO t VALUES(1)")
    replica.catch_up(primary, "app.db")
    direct, by_nginx, by_primary, by_replica = (
        f"http://127.0.0.1:{port}/" for port in [app, plain, *ports]
    )
    cookie = ["-H", f"Cookie: __txid={HTTP.open(by_primary).headers['Litefs-Position']}"]
    (top / "post.lua").write_text(POST)
    return {
        "direct": [*cookie, direct],
        "through litefs, primary": [*cookie, by_primary],
        "through litefs, replica": [*cookie, by_replica],
        "through nginx": [*cookie, by_nginx],
        "POST, forwarded by a replica": [*cookie, "-s", str(top / "post.lua"), by_replica],
    }


def load(arguments: list[str], connections: int, seconds: int) -> list[float]:
    """Returns the median and the 99th percentile in milliseconds, and the requests a second."""
    said = output(tool("wrk"), "-t1", f"-c{connections}", f"-d{seconds}s", "--latency", *arguments)
    if "Non-2xx" in said:
        raise Failure(said)
    times = re.findall(r"^ +(?:50|99)% +([\d.]+)(us|ms|s)", said, re.MULTILINE)
    ms = [float(time) * {"us": 0.001, "ms": 1, "s": 1000}[unit] for time, unit in times]
    return [*ms, float(re.findall(r"Requests/sec: +(\S+)", said)[0])]


def compare() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("-n", type=int, default=3, metavar="ROUNDS")
    parser.add_argument("-s", type=int, default=3, metavar="SECONDS")
    parser.add_argument("-c", type=int, default=32, metavar="CONNECTIONS")
    args = parser.parse_args()
    rounds: dict[str, list[list[float]]] = {}
    with scratch() as top, ExitStack() as stack:
        for row, arguments in [*start(top, stack).items()] * args.n:
            both = load(arguments, 1, args.s) + load(arguments, args.c, args.s)
            rounds.setdefault(row, []).append(both)
    rows = {row: [*map(statistics.median, zip(*of, strict=True))] for row, of in rounds.items()}
    print(f"{'':30} {'1 connection':>29} {f'{args.c} connections':>35}")
    print(f"{'':30}    p50 ms  added ms    p99 ms        requests/s   p50 ms   p99 ms")
    for row, (p50, p99, _, many_p50, many_p99, rate) in rows.items():
        one = f"{p50:9.3f} {p50 - rows['direct'][0]:9.3f} {p99:9.3f}"
        print(f"{row:30} {one} {rate:17.0f} {many_p50:8.2f} {many_p99:8.2f}")


def main() -> None:
    try:
        compare()
    except Failure as failure:
        sys.exit(f"bench-proxy: {failure}")
