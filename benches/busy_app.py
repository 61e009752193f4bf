"""The web program of `scripts/bench gated`: one thread, as little work as a program can do.

usage: busy_app.py DATABASE PORT

`POST /N` commits N rows one by one, `GET /` reads a row, and `GET /large` sends 100 MB.
"""

import asyncio
import sqlite3
import sys
from functools import cache

PIECE, PIECE_COUNT = bytes(100_000), 1000


@cache
def database() -> sqlite3.Connection:
    db = sqlite3.connect(sys.argv[1], 10, isolation_level=None)
    db.execute("PRAGMA synchronous = NORMAL")
    return db


def run(method: bytes, path: bytes) -> tuple[int, bytes]:
    try:
        if method == b"GET":
            return 200, b"%r" % database().execute("SELECT max(id) FROM notes").fetchall()
        for _ in range(int(path[1:])):
            database().execute("INSERT INTO notes(body) VALUES (zeroblob(100))")
    except sqlite3.Error as error:
        return 500, str(error).encode()
    return 200, b"added"


async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    head = b"HTTP/1.1 %d X\r\nContent-Length: %d\r\n\r\n"
    try:
        while True:
            method, path, _ = (await reader.readuntil(b"\r\n\r\n")).split(b" ", 2)
            if path == b"/large":
                writer.write(head % (200, len(PIECE) * PIECE_COUNT))
                for _ in range(PIECE_COUNT):
                    writer.write(PIECE)
                    await writer.drain()
            else:
                status, body = run(method, path)
                writer.write(head % (status, len(body)) + body)
    except (asyncio.IncompleteReadError, ConnectionError):
        writer.close()


async def main() -> None:
    server = await asyncio.start_server(serve, "127.0.0.1", int(sys.argv[2]), backlog=1024)
    await server.serve_forever()


asyncio.run(main())
