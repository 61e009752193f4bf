"""throttled.py PORT MOUNT: a program whose reads run beside writes. It responds with MOUNT.

GET /late responds while its writer, which was refused once, gets no processor for half a second.
GET /beside makes the file `began` beside the mount, and responds once there is a file `go`.
GET /login begins a session, and POST writes.
"""

import contextlib
import os
import signal
import sqlite3
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

MOUNT = Path(sys.argv[2])


def insert(timeout: float) -> None:
    with contextlib.closing(sqlite3.connect(MOUNT / "a.db", timeout, isolation_level=None)) as db:
        db.execute("INSERT INTO t(v) VALUES('late')")


class Throttled(BaseHTTPRequestHandler):
    def reply(self) -> None:
        self.send_response_only(200)
        self.send_header("content-length", str(len(bytes(MOUNT))))
        if self.path.startswith("/login"):
            self.send_header("set-cookie", "PHPSESSID=1")
        self.end_headers()
        self.wfile.write(bytes(MOUNT))

    def late(self) -> None:
        if (writer := os.fork()) == 0:
            with contextlib.suppress(sqlite3.OperationalError):
                insert(0)
                os._exit(0)
            signal.raise_signal(signal.SIGSTOP)
            insert(30)
            os._exit(0)
        is_stopped = os.WIFSTOPPED(os.waitpid(writer, os.WUNTRACED)[1])
        self.reply()
        if is_stopped:
            time.sleep(0.5)
            os.kill(writer, signal.SIGCONT)
            os.waitpid(writer, 0)
        (MOUNT.parent / "written").touch()

    def do_POST(self) -> None:
        insert(30)
        self.reply()

    def do_GET(self) -> None:
        if self.path == "/late":
            return self.late()
        if self.path == "/beside":
            (MOUNT.parent / "began").touch()
            while not (MOUNT.parents[1] / "go").exists():
                time.sleep(0.01)
        return self.reply()


ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Throttled).serve_forever()
