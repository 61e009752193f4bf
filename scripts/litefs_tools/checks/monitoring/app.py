"""app.py PORT DATABASE: adds a row for each POST, and responds with the request's `traceparent`."""

import sqlite3
import sys
import threading
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

PAIR = threading.Barrier(2, timeout=30)


class App(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response_only(204)
        self.send_header("Seen", self.headers.get("traceparent", ""))
        self.end_headers()

    def do_POST(self) -> None:
        """Two requests for /pair are both in the program during both commits."""
        meet = PAIR.wait if self.path == "/pair" else int
        meet()
        with closing(sqlite3.connect(sys.argv[2], timeout=30, isolation_level=None)) as db:
            db.execute("insert into t(x) values(1)")
        meet()
        self.do_GET()


if __name__ == "__main__":
    ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), App).serve_forever()
