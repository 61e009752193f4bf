"""Uses a database when a line comes, prints a line, and then makes some output.

Usage: caller.py DATABASE PRAGMAS STATEMENT OUTPUT PORT
"""

import os
import socket
import sqlite3
import subprocess
import sys

name, pragmas, statement, output, port = sys.argv[1:]
outside = ("127.0.0.1", int(port))
db = sqlite3.connect(name, isolation_level=None, timeout=20)
db.executescript(f"{pragmas}; SELECT * FROM t")
is_kept = output in ("send", "write", "dup2", "reuse")
kept = socket.create_connection(outside) if is_kept else socket.socket()
print("ready", flush=True)
input()
db.execute(statement).fetchall()
print("done", flush=True)
text = os.path.basename(name).encode()
match output:
    case "connect":
        socket.create_connection(outside).sendall(text)
    case "send":
        kept.sendall(text)
    case "write":
        os.write(os.dup(kept.fileno()), text)
    case "dup2" | "reuse":
        # The library has learnt that this descriptor is no call.
        fd = os.pipe()[1]
        os.write(fd, text)
        if output == "dup2":
            os.dup2(kept.fileno(), fd)
        else:
            os.closerange(fd, fd + 1)
            assert os.dup(kept.fileno()) == fd
        os.write(fd, text)
    case "descriptors":
        pair = socket.socketpair()
        socket.send_fds(pair[0], [text], [0])
        print("ended with 0", flush=True)
    case "child":
        subprocess.run(
            ["bash", "-c", f"printf {text.decode()} >/dev/tcp/127.0.0.1/{port}"], check=True
        )
    case "_exit":
        os._exit(0)
    case "others":
        pair = socket.socketpair()
        pair[0].sendall(text)
        os.write(os.pipe()[1], text)
        datagrams = socket.socket(type=socket.SOCK_DGRAM)
        datagrams.connect(outside)
        datagrams.send(text)
        print("passed", flush=True)
