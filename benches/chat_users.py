"""Two users of examples/apps/chat in different regions: one writes, and the other reads.

usage: chat_users.py WRITER READER

Each argument is the path of a node's network namespace. The users behave like chat.html. The script
prints `going` once messages arrive, and waits for a line that says that the primary is killed. It
ends with a line of JSON, and with code 1 if a user saw an error or a message was lost or doubled.
"""

import asyncio
import contextlib
import ctypes
import json
import os
import socket
import statistics
import sys
import time
from typing import Any

import aiohttp

SITE = "http://127.0.0.1:8080"
MESSAGE_COUNT = 8  # before the kill, and again after the failover
PAUSE, RECONNECT_PAUSE, PATIENCE = 0.4, 0.5, 40  # seconds
CLONE_NEWNET = 0x40000000
LIBC = ctypes.CDLL(None, use_errno=True)


class User:
    """Stays in the room. After a close it comes back, and repeats what it has not heard yet."""

    def __init__(self, namespace: str, path: str) -> None:
        self.namespace, self.path = os.open(namespace, os.O_RDONLY), path
        self.socket: aiohttp.ClientWebSocketResponse | None = None
        self.heard: list[tuple[int, str, float]] = []
        self.unheard: list[str] = []
        self.errors: list[str] = []
        self.close_count = 0

    def new_socket(self, address: Any) -> socket.socket:
        """Makes a socket on this user's node. It stays there when the thread moves on."""
        if LIBC.setns(self.namespace, CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), "cannot enter the node's network")
        return socket.socket(*address[:3])

    async def stay(self) -> None:
        connector = aiohttp.TCPConnector(socket_factory=self.new_socket)
        async with aiohttp.ClientSession(SITE, connector=connector) as http:
            while True:
                try:
                    await self.listen(http)
                    self.close_count += 1
                except (aiohttp.ClientError, ConnectionError) as error:
                    self.errors.append(f"{self.path}: {error}")
                self.socket = None
                await asyncio.sleep(RECONNECT_PAUSE)

    async def listen(self, http: aiohttp.ClientSession) -> None:
        after = self.heard[-1][0] if self.heard else 0
        async with http.ws_connect(f"{self.path}?after={after}") as self.socket:
            for key in list(self.unheard):
                await self.send(key)
            async for message in self.socket:
                if message.type != aiohttp.WSMsgType.TEXT:
                    return
                number, key, _ = message.json()
                self.heard.append((number, key, time.monotonic()))
                self.unheard = [other for other in self.unheard if other != key]

    async def send(self, key: str) -> None:
        # After a broken connection, the next one repeats the message.
        with contextlib.suppress(ConnectionError):
            if self.socket:
                await self.socket.send_json([key, f"message {key}"])


async def talk(writer: User, reader: User) -> tuple[list[float], int]:
    """Returns when each message was written, and how many were read before the kill."""
    written: list[float] = []

    async def write() -> None:
        writer.unheard.append(str(len(written)))
        written.append(time.monotonic())
        await writer.send(writer.unheard[-1])
        await asyncio.sleep(PAUSE)

    calm_count = 0
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(PATIENCE):
            while not (writer.socket and reader.socket):
                await asyncio.sleep(0.05)
            while len(reader.heard) < MESSAGE_COUNT:
                await write()
            calm_count = len(reader.heard)
            print("going", flush=True)
            killed = asyncio.create_task(asyncio.to_thread(sys.stdin.readline))
            while not killed.done():
                await write()
            goal = len(written) + MESSAGE_COUNT
            while len(reader.heard) < goal:
                await write()
            while writer.unheard or len(reader.heard) < len(written):
                await asyncio.sleep(0.05)
    return written, calm_count


async def main() -> int:
    writer, reader = User(sys.argv[1], "/live/lobby"), User(sys.argv[2], "/watch/lobby")
    async with asyncio.TaskGroup() as group:
        staying = [group.create_task(user.stay()) for user in (writer, reader)]
        written, calm_count = await talk(writer, reader)
        for task in staying:
            task.cancel()
    keys = [int(key) for _, key, _ in reader.heard]
    delays = [at - written[int(key)] for _, key, at in reader.heard]
    errors = writer.errors + reader.errors
    errors += ["the reader's connection was closed"] * reader.close_count
    errors += [] if calm_count else ["messages did not arrive before the kill"]
    result = {
        "written": len(written),
        "lost": len(set(range(len(written))) - set(keys)),
        "doubled": len(keys) - len(set(keys)),
        "errors": errors,
        "reconnects": writer.close_count,
        "medianSeconds": round(statistics.median(delays[:calm_count] or [0]), 3),
        "longestSeconds": round(max(delays, default=0), 3),
    }
    print(json.dumps(result), flush=True)
    return 1 if result["lost"] or result["doubled"] or errors else 0


sys.exit(asyncio.run(main()))
