"""waiting.py PORT MOUNT: a program that responds with MOUNT.

A GET with the header `x-wait` makes the file `began` beside the mount, and waits for a file `go`.
"""

import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

MOUNT = Path(sys.argv[2])


class Waiting(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        if self.headers["x-wait"]:
            (MOUNT.parent / "began").touch()
            while not (MOUNT.parents[1] / "go").exists():
                time.sleep(0.01)
        self.send_response_only(200)
        self.send_header("content-length", str(len(bytes(MOUNT))))
        self.end_headers()
        self.wfile.write(bytes(MOUNT))


ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Waiting).serve_forever()
