"""Clients of examples/apps/chat: some talk, some listen, and all hear the same."""

import asyncio
import time
from collections.abc import Callable
from typing import Any

import aiohttp
from clients import PATIENCE, Client, play


class Member(Client):
    """Stays in a room: comes back when the WebSocket is closed, and asks for what was missed."""

    def __init__(self, path: str, name: str) -> None:
        super().__init__()
        self.path, self.name = path, name
        self.said, self.news = 0, asyncio.Condition()
        self.socket: aiohttp.ClientWebSocketResponse | None = None
        self.heard: list[Any] = []
        self.unheard: dict[str, str] = {}
        self.staying = asyncio.create_task(self.stay())

    async def stay(self) -> None:
        while True:
            after = self.heard[-1][0] if self.heard else 0
            try:
                async with self.http.ws_connect(f"{self.path}?after={after}") as self.socket:
                    for unheard in list(self.unheard.items()):
                        await self.socket.send_json(unheard)
                    async for message in self.socket:
                        self.heard.append(message.json())
                        self.unheard.pop(self.heard[-1][1], None)
                        async with self.news:
                            self.news.notify_all()
            except aiohttp.WSServerHandshakeError as error:
                assert error.status in (502, 503), error
            except (aiohttp.ClientError, ConnectionError):
                pass
            self.socket = None
            await asyncio.sleep(0.1)

    async def until(self, is_so: Callable[[], bool]) -> None:
        async def wait() -> None:
            async with self.news:
                await self.news.wait_for(is_so)

        waiting = asyncio.create_task(wait())
        await asyncio.wait(
            [waiting, self.staying], timeout=PATIENCE, return_when=asyncio.FIRST_COMPLETED
        )
        if self.staying.done():
            self.staying.result()
        assert waiting.done(), f"{self.name} waited in vain, having heard {self.heard[-3:]}"

    async def hear(self, count: int) -> None:
        await self.until(lambda: len(self.heard) >= count)

    async def round(self) -> None:
        """Says something, and waits until it is heard."""
        began = time.monotonic()
        key, text = f"{self.name}-{self.said}", f"{self.said} of {self.name}"
        self.said += 1
        self.unheard[key] = text
        try:
            if self.socket:
                await self.socket.send_json([key, text])
        except ConnectionError:
            pass  # it is said again on the next one
        await self.until(lambda: key not in self.unheard)
        self.longest = max(self.longest, time.monotonic() - began)


async def main() -> None:
    talkers = [Member("/live/lobby", f"talker{i}") for i in range(3)]
    listeners = [Member("/watch/lobby", f"listener{i}") for i in range(3)]

    async def check() -> None:
        said = sum(talker.said for talker in talkers)
        late = Member("/watch/lobby", "late")
        for member in [late, *talkers, *listeners]:
            await member.hear(said)
            assert member.heard == late.heard, (
                f"{member.name} heard {member.heard}, and not {late.heard}"
            )
        assert len(late.heard) == said == len({key for _, key, _ in late.heard}), (
            f"{said} were said: {late.heard}"
        )
        for talker in talkers:
            own = [text for _, _, text in late.heard if text.endswith(talker.name)]
            assert own == [f"{n} of {talker.name}" for n in range(talker.said)], own

    await play(talkers, check)


asyncio.run(main())
