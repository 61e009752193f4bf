"""What clients of a site with three nodes have in common.

The site is http://site.example/, and whoever connects to it comes to the next node, as behind a
load balancer. Clients keep no connections, so two requests in a row, and both sides of a redirect,
are answered by two nodes."""

import abc
import asyncio
import itertools
import socket
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult

PORTS = [int(port) for port in sys.argv[1:]]
SITE = "http://site.example"
PATIENCE = 30


class NextNode(AbstractResolver):
    """Names all nodes; the first is another one each time."""

    turn = itertools.count()

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        first = next(self.turn) % len(PORTS)
        return [
            {
                "hostname": host,
                "host": "127.0.0.1",
                "port": port,
                "family": socket.AF_INET,
                "proto": 0,
                "flags": 0,
            }
            for port in PORTS[first:] + PORTS[:first]
        ]

    async def close(self) -> None:
        pass


class Unknown(Exception):
    """A connection broke, and nobody can say whether the request was done."""


class Client(abc.ABC):
    """Comes again when it is told to; takes no other error."""

    all: list["Client"] = []

    def __init__(self, **options: Any) -> None:
        connector = aiohttp.TCPConnector(resolver=NextNode(), use_dns_cache=False, force_close=True)
        self.http = aiohttp.ClientSession(
            SITE, connector=connector, timeout=aiohttp.ClientTimeout(PATIENCE), **options
        )
        self.longest = 0.0
        self.all.append(self)

    @abc.abstractmethod
    async def round(self) -> None:
        """Writes once, and checks that the write is seen."""

    async def ask(
        self, method: str, path: str, **options: Any
    ) -> tuple[aiohttp.ClientResponse, str]:
        """Returns the answer and its text, once there is one."""
        began = time.monotonic()
        while True:
            assert time.monotonic() < began + PATIENCE, f"{method} {path}: no answer"
            try:
                async with self.http.request(method, path, **options) as answer:
                    text = await answer.text()
            except aiohttp.ClientConnectorError:
                await asyncio.sleep(0.05)
                continue
            except (aiohttp.ClientError, ConnectionError) as error:
                if method == "GET":
                    continue
                raise Unknown(error) from error
            if answer.status == 503:
                await asyncio.sleep(float(answer.headers["Retry-After"]))
                continue
            if answer.status == 502 and method != "GET" and "is not known" in text:
                raise Unknown(text)
            assert answer.status < 500, f"{method} {path}: {answer.status} {text:.2000}"
            self.longest = max(self.longest, time.monotonic() - began)
            return answer, text


async def heard(word: str) -> None:
    """Waits for a line of the test."""
    line = await asyncio.to_thread(sys.stdin.readline)
    assert line.strip() == word, f"{line!r} instead of {word!r}"


async def play(
    clients: Sequence[Client], check: Callable[[], Awaitable[None]], rounds: int = 6
) -> None:
    """Has each client go its rounds (`client.round()`) before and after a node is killed, and looks
    at what is left (`check()`) when it is back."""
    ready, is_killed = asyncio.Semaphore(0), asyncio.Event()

    async def go(client: Client) -> None:
        for _ in range(rounds):
            await client.round()
        ready.release()
        while not is_killed.is_set():
            await client.round()
        for _ in range(rounds):
            await client.round()

    async def tell() -> None:
        for _ in clients:
            await ready.acquire()
        print("going", flush=True)
        await heard("killed")
        is_killed.set()

    async with asyncio.TaskGroup() as group:  # ends with the first that fails
        for client in clients:
            group.create_task(go(client))
        group.create_task(tell())
    print("went on", flush=True)
    await heard("back")
    await check()
    for client in Client.all:
        await client.http.close()
    print(
        f"checked; the longest wait was {max(client.longest for client in clients):.2f} s",
        flush=True,
    )
