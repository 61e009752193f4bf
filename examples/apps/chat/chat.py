"""A chat over WebSockets. All nodes look at the same database, so what is said on one is heard on
all.

usage: chat.py DATABASE PORT
"""

import asyncio
import sqlite3
import sys
from contextlib import closing

from aiohttp import web

DATABASE, PORT = sys.argv[1], int(sys.argv[2])
NEWER = "SELECT id, key, text FROM messages WHERE room = ? AND id > ? ORDER BY id LIMIT 100"


def connect() -> closing[sqlite3.Connection]:
    # The timeout is longer than a failover: writes wait for it.
    return closing(sqlite3.connect(DATABASE, timeout=10))


def say(room: str, key: str, text: str) -> None:
    with connect() as db, db:
        # A client that does not know whether it was heard says it again, with the same key.
        db.execute(
            "INSERT INTO messages(room, key, text) VALUES (?, ?, ?) ON CONFLICT DO NOTHING",
            (room, key, text),
        )


async def tell(socket: web.WebSocketResponse, room: str, seen: int) -> None:
    """Sends what was said after the message `seen`, then what is said."""
    with connect() as db:
        while not socket.closed:
            for message in db.execute(NEWER, (room, seen)).fetchall():
                await socket.send_json(message)
                seen = message[0]
            await asyncio.sleep(0.05)


async def room(request: web.Request) -> web.WebSocketResponse:
    """`/live/ROOM` leads to the primary (litefs.yml) and takes messages, `/watch/ROOM` is for
    listeners, on any node."""
    room, seen = request.match_info["room"], int(request.query.get("after", 0))
    socket = web.WebSocketResponse(heartbeat=10)
    await socket.prepare(request)
    telling = asyncio.create_task(tell(socket, room, seen))
    try:
        async for message in socket:
            if request.match_info["kind"] == "live":
                await asyncio.to_thread(say, room, *message.json())
    finally:
        telling.cancel()
    return socket


async def page(request: web.Request) -> web.FileResponse:
    return web.FileResponse("chat.html")


app = web.Application()
app.add_routes([web.get("/", page), web.get("/{kind:live|watch}/{room}", room)])
web.run_app(app, host="localhost", port=PORT)
