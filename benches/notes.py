"""The web program of `scripts/bench regions` and `visitors`. It adds as little time as it can.

usage: notes.py DATABASE PORT NODE

| request | does | response |
|---|---|---|
| `POST /notes` | commits one row | the node, and the row's id |
| `POST /echo` | commits nothing | the node, and 0 |
| `GET /notes` | reads | the node, and the newest id |
| `POST /upload` | writes a file into `uploads`, and commits one row | the node, and the row's id |
| `/page` | the same as `/notes` | the same, in 60 KB |
| `GET /assets/…` | nothing | 50 KB, public and immutable |
"""

import sqlite3
import sys
import threading
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

DATABASE, PORT, NODE = sys.argv[1], int(sys.argv[2]), sys.argv[3]
idle: list[sqlite3.Connection] = []
# Writers queue here, since SQLite's busy handler would sleep for longer than the lock is taken.
writing = threading.Lock()


def query(sql: str, *values: bytes) -> tuple[int, str]:
    try:
        db = idle.pop()
    except IndexError:
        db = sqlite3.connect(DATABASE, 10, isolation_level="IMMEDIATE", check_same_thread=False)
    try:
        with db:
            return 200, str(db.execute(sql, values).fetchall()[0][0])
    except sqlite3.Error as error:
        return 500, str(error)
    finally:
        idle.append(db)


class Handler(BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm, wbufsize = "HTTP/1.1", True, -1

    def respond(self, status: int, text: str) -> None:
        body = f"{NODE} {text}".encode()
        self.send_response_only(status)
        if self.path == "/page":
            body = body.ljust(60_000)
        elif self.path.startswith("/assets/"):
            body = body.ljust(50_000)
            self.send_header("Cache-Control", "public, max-age=31536000, immutable")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self) -> None:
        if self.path.startswith("/assets/"):
            return self.respond(200, "0")
        self.respond(*query("SELECT coalesce(max(id), 0) FROM notes"))

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.path == "/echo":
            return self.respond(200, "0")
        if self.path == "/upload":
            (Path(DATABASE).with_name("uploads") / uuid.uuid4().hex).write_bytes(body)
            body = b"upload"
        with writing:
            result = query("INSERT INTO notes(body) VALUES (?) RETURNING id", body)
        self.respond(*result)


ThreadingHTTPServer.request_queue_size = 256
ThreadingHTTPServer(("127.0.0.1", PORT), Handler).serve_forever()
