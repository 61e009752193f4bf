"""A shared board with presence. A copy of this program runs in each region.

A browser writes with PUT and DELETE, which the proxy of litefs sends to the primary. There, one
transaction merges the edit into the card's row, so no copy keeps a document in memory. Each copy
learns from its own node which rows changed, reads them, and sends them to its browsers.

usage: pip install -r requirements.txt && npm install
       litefs dev --runs-on all -- python3 board.py
"""

import asyncio
import json
import os
import sqlite3
import time
from base64 import b64decode, b64encode
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import aiohttp
from aiohttp import web
from pycrdt import Doc, Map, Text

HERE, DATABASE = Path(__file__).parent, Path(os.environ["DATABASE_PATH"])
NODE = os.environ.get("LITEFS_URL", "http://localhost:20202")
REGION = os.environ.get("LITEFS_REGION", "here")
LIBRARIES = Path(os.environ.get("NODE_PATH", HERE / "node_modules"))
# The columns that browsers get.
TABLES = {"cards": "id, state, region, sent_ms", "visitors": "id, region"}
VISIT_MS = 30_000  # a browser renews its row in `visitors` three times as often

# The timeout is longer than a failover, so a write waits for the next primary.
writer = sqlite3.connect(DATABASE, timeout=10, check_same_thread=False)
writer.executescript((HERE / "schema.sql").read_text())  # changes nothing on a replica
writing = ThreadPoolExecutor(1)
reader = sqlite3.connect(DATABASE, timeout=10)
reader.row_factory = sqlite3.Row
outboxes: set[asyncio.Queue[Any]] = set()
to_json = partial(json.dumps, default=lambda blob: b64encode(blob).decode())


def whole(table: str) -> dict[str, Any]:
    rows = reader.execute(f"SELECT {TABLES[table]} FROM {table}")
    return {"table": table, "rows": [dict(row) for row in rows]}


def one(table: str, id: int) -> dict[str, Any]:
    row = reader.execute(f"SELECT {TABLES[table]} FROM {table} WHERE id = ?", (id,)).fetchone()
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
            await socket.send_str(to_json({"region": REGION, "changes": await outbox.get()}))

    sending = asyncio.create_task(send())
    try:
        async for _ in socket:
            pass
    finally:
        outboxes.remove(outbox)
        sending.cancel()
    return socket


def merge_card(id: int, edit: dict[str, Any]) -> None:
    """Merges a browser's document into the row. A repeated edit changes the card no further."""
    doc: Doc[Any] = Doc()
    doc.apply_update(b64decode(edit["state"], validate=True))
    for (state,) in writer.execute("SELECT state FROM cards WHERE id = ?", (id,)):
        doc.apply_update(state)
    text, fields = doc.get("text", type=Text), doc.get("fields", type=Map)
    shown = (str(text), int(fields["place"]["x"]), int(fields["place"]["y"]), "removed" in fields)
    row = (id, doc.get_update(), *shown, str(edit["region"]), int(edit["sent_ms"]))
    writer.execute("REPLACE INTO cards VALUES (?, ?, ?, ?, ?, ?, ?, ?)", row)


def renew_visitor(id: int, visitor: dict[str, Any]) -> None:
    now_ms = int(time.time() * 1000)
    writer.execute("REPLACE INTO visitors VALUES (?, ?, ?)", (id, now_ms, str(visitor["region"])))
    writer.execute("DELETE FROM visitors WHERE written_ms < ?", (now_ms - VISIT_MS,))


def delete_visitor(id: int, _: object) -> None:
    writer.execute("DELETE FROM visitors WHERE id = ?", (id,))


async def write(change: Callable[[int, Any], None], request: web.Request) -> web.Response:
    """Runs `change` in one transaction. The browser chooses the id, so it can safely try again."""

    def commit(body: bytes) -> None:
        with writer:
            writer.execute("BEGIN IMMEDIATE")
            change(int(request.match_info["id"]), json.loads(body or b"{}"))

    try:
        await asyncio.get_running_loop().run_in_executor(writing, commit, await request.read())
    except (ValueError, KeyError, TypeError, OverflowError) as error:
        raise web.HTTPBadRequest(text=f"send the JSON that the page sends: {error!r}") from None
    return web.Response(status=204)


async def page(request: web.Request) -> web.FileResponse:
    return web.FileResponse(HERE / (request.match_info["name"] or "board.html"))


async def library(request: web.Request) -> web.FileResponse:
    return web.FileResponse(LIBRARIES / request.match_info["name"])


async def following(_: web.Application) -> AsyncIterator[None]:
    task = asyncio.create_task(follow())
    yield
    task.cancel()


ID = r"{id:\d{1,15}}"
app = web.Application(client_max_size=1 << 18)
app.cleanup_ctx.append(following)
app.router.add_get("/live", live)
app.router.add_put(f"/cards/{ID}", partial(write, merge_card))
app.router.add_put(f"/visitors/{ID}", partial(write, renew_visitor))
app.router.add_delete(f"/visitors/{ID}", partial(write, delete_visitor))
app.router.add_get(r"/{name:(\w+\.(js|css))?}", page)
app.router.add_get(r"/lib/{name:(yjs/dist/yjs\.mjs|lib0/([\w-]+[./])+js)}", library)
web.run_app(app, host="localhost", port=int(os.environ["PORT"]), print=None, shutdown_timeout=1)
