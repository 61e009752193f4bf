"""A shared board with presence. A copy of this program runs in each region.

A browser writes with PUT and DELETE, which the proxy of litefs sends to the primary. Each copy
learns from its own node which rows changed, reads them, and sends them to its browsers.

usage: litefs dev --runs-on all -- python3 board.py
"""

import asyncio
import json
import os
import sqlite3
import time
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import aiohttp
from aiohttp import web

HERE, DATABASE = Path(__file__).parent, Path(os.environ["DATABASE_PATH"])
NODE = os.environ.get("LITEFS_URL", "http://localhost:20202")
REGION = os.environ.get("LITEFS_REGION", "here")
# The columns that a browser sets, with their types. Both tables also have `id` and `written_ms`.
TABLES: dict[str, dict[str, type]] = {
    "cards": {"text": str, "x": int, "y": int, "region": str, "sent_ms": int},
    "visitors": {"region": str},
}
VISIT_MS = 30_000  # a browser renews its row in `visitors` three times as often

# The timeout is longer than a failover, so a write waits for the next primary.
writer = sqlite3.connect(DATABASE, timeout=10, check_same_thread=False)
writer.executescript((HERE / "schema.sql").read_text())  # changes nothing on a replica
writing = ThreadPoolExecutor(1)
reader = sqlite3.connect(DATABASE, timeout=10)
reader.row_factory = sqlite3.Row
outboxes: set[asyncio.Queue[Any]] = set()


def whole(table: str) -> dict[str, Any]:
    return {"table": table, "rows": [dict(row) for row in reader.execute(f"SELECT * FROM {table}")]}


def one(table: str, id: int) -> dict[str, Any]:
    row = reader.execute(f"SELECT * FROM {table} WHERE id = ?", (id,)).fetchone()
    return {"table": table, "id": id, "row": row and dict(row)}


async def follow() -> None:
    """Turns the node's events into messages. Each new stream begins with "everything"."""
    query = {"db": DATABASE.name, "tables": ",".join(TABLES)}
    timeout = aiohttp.ClientTimeout(sock_read=60)
    async with aiohttp.ClientSession(timeout=timeout, read_bufsize=1 << 20) as session:
        while True:
            try:
                async with session.get(f"{NODE}/v1/changes", params=query) as response:
                    response.raise_for_status()
                    async for line in response.content:
                        if line.startswith(b"data: "):
                            tell(json.loads(line[6:]))
            except (aiohttp.ClientError, TimeoutError, sqlite3.Error) as error:
                print(f"cannot follow {NODE}, will try again: {error}", flush=True)
            await asyncio.sleep(1)


def tell(event: dict[str, Any]) -> None:
    changes = [whole(table) for table in (TABLES if event["everything"] else event["tables"])]
    changes += [one(row["table"], row["rowid"]) for row in event["rows"]]
    for outbox in outboxes:
        if outbox.full():  # a slow browser gets the present state in place of its backlog
            while not outbox.empty():
                outbox.get_nowait()
            outbox.put_nowait([whole(table) for table in TABLES])
        outbox.put_nowait(changes)


async def live(request: web.Request) -> web.WebSocketResponse:
    """Sends the whole board, and then its changes."""
    socket = web.WebSocketResponse(heartbeat=10)
    await socket.prepare(request)
    outbox: asyncio.Queue[Any] = asyncio.Queue(100)
    outbox.put_nowait([whole(table) for table in TABLES])
    outboxes.add(outbox)

    async def send() -> None:
        while True:
            await socket.send_json({"region": REGION, "changes": await outbox.get()})

    sending = asyncio.create_task(send())
    try:
        async for _ in socket:
            pass
    finally:
        outboxes.remove(outbox)
        sending.cancel()
    return socket


def commit(sql: str, values: list[Any]) -> None:
    with writer:
        writer.execute(sql, values)
        writer.execute(
            "DELETE FROM visitors WHERE written_ms < ?", (time.time() * 1000 - VISIT_MS,)
        )


async def write(request: web.Request) -> web.Response:
    """Replaces or deletes a row. The browser chooses the id, so it can safely try again."""
    table, id = request.match_info["table"], int(request.match_info["id"])
    sql, values = f"DELETE FROM {table} WHERE id = ?", [id]
    if request.method == "PUT":
        try:
            row = await request.json()
            values += [
                int(time.time() * 1000),
                *(as_(row[it]) for it, as_ in TABLES[table].items()),
            ]
        except (ValueError, KeyError, TypeError):
            raise web.HTTPBadRequest(text=f"send JSON with {', '.join(TABLES[table])}") from None
        sql = f"REPLACE INTO {table} VALUES ({', '.join('?' * len(values))})"
    await asyncio.get_running_loop().run_in_executor(writing, commit, sql, values)
    return web.Response(status=204)


async def page(request: web.Request) -> web.FileResponse:
    return web.FileResponse(HERE / (request.match_info["name"] or "board.html"))


async def following(_: web.Application) -> AsyncIterator[None]:
    task = asyncio.create_task(follow())
    yield
    task.cancel()


ROW = r"/{table:cards|visitors}/{id:\d{1,15}}"
app = web.Application(client_max_size=4096)
app.cleanup_ctx.append(following)
app.add_routes([web.get("/live", live), web.put(ROW, write), web.delete(ROW, write)])
app.add_routes([web.get(r"/{name:(board\.(js|css))?}", page)])
web.run_app(app, host="localhost", port=int(os.environ["PORT"]), print=None, shutdown_timeout=1)
