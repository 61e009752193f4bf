"""Python's sqlite3. ../workers.py has the protocol."""

import socket
import sqlite3
import sys

name, path, pragmas, claim, host, port = sys.argv[1:]
db = sqlite3.connect(path, isolation_level=None)
db.executescript(pragmas)
mailer = socket.create_connection((host, int(port)))
while True:
    db.execute("BEGIN IMMEDIATE")
    [(job,)] = db.execute(claim)
    db.execute("COMMIT")
    mailer.sendall(f"{name} {job}\n".encode())
    if not mailer.recv(1):
        sys.exit("the mail server has gone")
