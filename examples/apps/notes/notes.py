"""A page of notes for `litefs dev`. It knows nothing of litefs, and needs no package.

usage: litefs dev --runs-on all -- python3 notes.py
"""

import os
import sqlite3
from contextlib import closing
from html import escape
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from string import Template
from urllib.parse import parse_qs

PAGE = Template(Path(__file__).with_name("notes.html").read_text())
REGION = os.environ.get("LITEFS_REGION", "here")
MAX_BODY_LEN = 4096


def connect() -> closing[sqlite3.Connection]:
    # The timeout is longer than a failover, so a write waits for the next primary.
    return closing(sqlite3.connect(os.environ["DATABASE_PATH"], timeout=10))


class Notes(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        with connect() as db:
            notes = db.execute(
                "SELECT text, region FROM notes ORDER BY id DESC LIMIT 20"
            ).fetchall()
        items = (f"<li>{escape(text)} <small>written in {at}</small></li>" for text, at in notes)
        page = PAGE.substitute(region=REGION, notes="\n".join(items))
        self.respond(200, ("Content-Type", "text/html; charset=utf-8"), page.encode())

    def do_POST(self) -> None:
        length = int(self.headers.get("Content-Length", 0))
        if not 0 <= length <= MAX_BODY_LEN:
            return self.send_error(413)
        form = parse_qs(self.rfile.read(length).decode(errors="replace"))
        with connect() as db, db:
            for text in form.get("text", []):
                db.execute("INSERT INTO notes(text, region) VALUES (?, ?)", (text, REGION))
        self.respond(303, ("Location", "/"), b"")

    def respond(self, status: int, header: tuple[str, str], body: bytes) -> None:
        self.send_response_only(status)
        self.send_header(*header)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


with connect() as setup:
    # On a replica these find nothing to change.
    setup.execute("PRAGMA journal_mode = WAL")
    setup.execute(
        "CREATE TABLE IF NOT EXISTS notes(id INTEGER PRIMARY KEY, text TEXT, region TEXT)"
    )
ThreadingHTTPServer(("localhost", int(os.environ["PORT"])), Notes).serve_forever()
