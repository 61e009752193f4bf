"""The migration and the web server beside the workers.

web_server.py migrate PATH JOURNAL_MODE...    creates each database
web_server.py serve PATH PORT                 commits three times in each POST, and calls nobody
"""

import sqlite3
import sys
from contextlib import closing
from http.server import BaseHTTPRequestHandler, HTTPServer

SCHEMA = "CREATE TABLE IF NOT EXISTS jobs AS SELECT 0 AS claimed"


def migrate(*words: str) -> None:
    for path, journal_mode in zip(words[::2], words[1::2], strict=True):
        with closing(sqlite3.connect(path, timeout=10)) as db:
            db.executescript(f"PRAGMA journal_mode = {journal_mode}; {SCHEMA}")


def serve(path: str, port: str) -> None:
    db = sqlite3.connect(path, timeout=10, isolation_level=None)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response_only(204)
            self.end_headers()

        def do_POST(self) -> None:
            for _ in range(3):
                db.execute("UPDATE jobs SET claimed = claimed + 1")
            self.do_GET()

    HTTPServer(("127.0.0.1", int(port)), Handler).serve_forever()


if __name__ == "__main__":
    (migrate if sys.argv[1] == "migrate" else serve)(*sys.argv[2:])
