"""The program of `locality.Site`: it shows the row of its path, and a POST adds a row."""

import contextlib
import os
import sqlite3
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Pages(BaseHTTPRequestHandler):
    def respond(self, sql: str) -> None:
        with contextlib.closing(sqlite3.connect(os.environ["DATABASE_PATH"], 10)) as db, db:
            rows = db.execute(sql, (self.path,)).fetchall()
        self.send_response_only(200 if rows else 404)
        self.send_header("Content-Length", str(len(body := str(rows).encode())))
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self) -> None:
        self.respond("SELECT path FROM pages WHERE path = ?")

    def do_POST(self) -> None:
        self.respond("INSERT INTO pages VALUES(?) RETURNING path")


if __name__ == "__main__":
    ThreadingHTTPServer.request_queue_size = 128
    ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Pages).serve_forever()
