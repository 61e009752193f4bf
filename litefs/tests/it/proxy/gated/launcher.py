"""Runs caller.py for each client of a Unix socket, and then sends the exit code.

The client's first line has the arguments, with tabs between them.
"""

import pathlib
import socketserver
import subprocess
import sys


class Launcher(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        arguments = self.rfile.readline().decode().rstrip("\n").split("\t")
        command = [sys.executable, str(pathlib.Path(__file__).with_name("caller.py")), *arguments]
        fd = self.request.fileno()
        done = subprocess.run(command, stdin=fd, stdout=fd, stderr=fd, check=False)
        self.wfile.write(b"ended with %d\n" % done.returncode)


pathlib.Path(sys.argv[1]).unlink(missing_ok=True)
socketserver.ThreadingUnixStreamServer(sys.argv[1], Launcher).serve_forever()
