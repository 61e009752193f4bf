"""rows.py PORT DATABASE: adds a row for each POST after some work, and dies at once at a signal."""

import os
import select
import signal
import sqlite3
import sys
import time
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Rows(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        time.sleep(0.02)
        with closing(sqlite3.connect(sys.argv[2], timeout=5, isolation_level=None)) as db:
            db.execute("INSERT INTO t(v) VALUES(1)")
        self.send_response_only(204)
        self.end_headers()


server = ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Rows)
signals: list[int] = []
if "LITEFS_OLD_BIN" in os.environ:
    # Earlier releases leave it to the program to finish its requests.
    server.daemon_threads, server.timeout = False, 0.005
    signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
while not signals or select.select([server], [], [], 0)[0]:
    server.handle_request()
server.server_close()
