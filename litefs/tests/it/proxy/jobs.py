"""A web program with slow requests and jobs, which go on until the test lets them end.

Its arguments: step, port, mount, release, the test's directory. A request or a job NAME makes the
file NAME.begun there, and waits for NAME.go. The words of a release's name say what it does.
"""

import contextlib
import http.server
import signal
import sqlite3
import sys
import threading
import time
from pathlib import Path

step, port, release = sys.argv[1], int(sys.argv[2]), sys.argv[4]
mount, top = Path(sys.argv[3]), Path(sys.argv[5])
ending = threading.Event()


def run(sql: str) -> None:
    with contextlib.closing(sqlite3.connect(mount / "app.db", timeout=10)) as db:
        db.executescript(sql)


def linger(name: str) -> None:
    (top / f"{name}.begun").touch()
    while not (top / f"{name}.go").exists():
        time.sleep(0.02)


def take_job() -> None:
    """Does the job once the test has ordered it. TERM does not end it."""
    while not ending.wait(0.02):
        with contextlib.suppress(FileNotFoundError):
            (top / "job").unlink()
            linger("job")
            run("insert into notes(body) values('job')")


def end(*_: object) -> None:
    (top / "term").touch()
    ending.set()


class Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.send_header("Content-Length", str(len(release)))
        self.end_headers()
        self.wfile.write(release.encode())

    def do_POST(self) -> None:
        if name := self.path[1:]:
            linger(name)
        run(f"insert into notes(body) values('{name}')")
        self.do_GET()


if step == "migrate":
    run("pragma journal_mode=wal; create table if not exists notes(body)")
    if "migrates" in release:
        run("create table if not exists more(x)")
elif step == "work":
    signal.signal(signal.SIGTERM, end)
    take_job()
elif "crashes" in release:
    sys.exit(4)
else:
    server = http.server.ThreadingHTTPServer(("127.0.0.1", port), Page)
    if step == "serve":
        server.serve_forever()
    threading.Thread(target=server.serve_forever, daemon=True).start()
    signal.signal(signal.SIGTERM, end)
    take_job()
