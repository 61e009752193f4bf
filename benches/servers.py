"""A server that commits once in each POST, and calls nobody.

servers.py threads|processes|one DATABASE PORT
"""

import os
import sqlite3
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer, ThreadingHTTPServer

kind, path, port = sys.argv[1:]
own = threading.local()


class Handler(BaseHTTPRequestHandler):
    # A kept connection would occupy a server that has no threads.
    protocol_version = "HTTP/1.1" if kind == "threads" else "HTTP/1.0"

    def do_GET(self) -> None:
        self.send_response_only(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def do_POST(self) -> None:
        if not hasattr(own, "db"):
            own.db = sqlite3.connect(path, timeout=30, isolation_level=None)
        own.db.execute("INSERT INTO notes(body) VALUES (randomblob(100))")
        self.do_GET()


HTTPServer.request_queue_size = 64
server = (ThreadingHTTPServer if kind == "threads" else HTTPServer)(
    ("127.0.0.1", int(port)), Handler
)
for _ in range(2 if kind == "processes" else 0):
    os.fork()
server.serve_forever()
