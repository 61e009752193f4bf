"""rows.py PORT DATABASE: adds a row for each POST after some work, and dies at once at a signal."""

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


ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Rows).serve_forever()
