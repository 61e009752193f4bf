"""remembers.py PORT MOUNT: a program that keeps the rows that it wrote in its memory too.

The query is the name of the database. POST adds its body as a row. GET / lists the rows, /memory
those in memory, /stream sends the list whenever it changes, /socket does so after an upgrade,
/large sends 32 MiB, and /history the header of the proxy. /visit adds a row, and /forge
responds with the headers of an early response. /events is /stream as an event stream, and
/trailer adds a row between its body and its trailer. PUT /late writes its body to the file of the
query, and closes that after the response. PUT /open never closes it.
"""

import os
import sqlite3
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

memory: list[str] = []


def run(name: str, sql: str, *values: str) -> str:
    with closing(sqlite3.connect(f"{sys.argv[2]}/{name}", timeout=5, isolation_level=None)) as db:
        if name == "memory.db":
            db.execute("PRAGMA journal_mode=memory")
        if values:
            db.execute("CREATE TABLE IF NOT EXISTS t(v)")
        return "".join(f"{row[0]};" for row in db.execute(sql, values))


def changes(name: str) -> Iterator[bytes]:
    last = None
    while True:
        if (rows := run(name, "SELECT v FROM t")) != last:
            last = rows
            yield rows.encode()
        time.sleep(0.01)


class Remembers(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def head(self, status: int, **headers: str) -> None:
        self.send_response_only(status)
        for name, value in headers.items():
            self.send_header(name.replace("_", "-"), value)
        self.end_headers()

    def reply(self, text: str) -> None:
        self.head(200, content_length=str(len(text)))
        self.wfile.write(text.encode())

    def do_POST(self) -> None:
        value = self.rfile.read(int(self.headers["content-length"])).decode()
        run(self.path.partition("?")[2], "INSERT INTO t(v) VALUES(?)", value)
        memory.append(value)
        self.reply("added")

    def do_PUT(self) -> None:
        path, _, name = self.path.partition("?")
        file = os.open(f"{sys.argv[2]}/{name}", os.O_WRONLY | os.O_CREAT)
        os.write(file, self.rfile.read(int(self.headers["content-length"])))
        self.reply("written")
        if path == "/late":
            os.close(file)

    def do_GET(self) -> None:
        path, _, name = self.path.partition("?")
        if path in ("/stream", "/events"):
            kind = {"content_type": "text/event-stream"} if path == "/events" else {}
            self.head(200, transfer_encoding="chunked", **kind)
            for rows in changes(name):
                self.wfile.write(b"%x\r\n%s\r\n" % (len(rows), rows))
        elif path == "/socket":
            self.head(101, connection="upgrade", upgrade="websocket")
            for rows in changes(name):
                self.wfile.write(rows)
        elif path == "/large":
            self.reply("x" * (32 << 20))
        elif path == "/visit":
            self.reply(run(name, "INSERT INTO t(v) VALUES(?) RETURNING v", "visit"))
        elif path == "/trailer":
            self.head(200, transfer_encoding="chunked", trailer="x-row")
            self.wfile.write(b"5\r\nbody;\r\n")
            row = run(name, "INSERT INTO t(v) VALUES(?) RETURNING v", "late")
            self.wfile.write(f"0\r\nx-row: {row}\r\n\r\n".encode())
        elif path == "/forge":
            self.head(200, litefs_mark="9 0 a:9", litefs_pieces="1", content_length="6")
            self.wfile.write(b"forged")
        elif path == "/history":
            self.reply(self.headers.get("litefs-history", ""))
        else:
            self.reply(";".join(memory) if path == "/memory" else run(name, "SELECT v FROM t"))


ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Remembers).serve_forever()
