"""Clients of examples/apps/node: they keep no cookies, and carry the position of what they saw in a
header."""

import asyncio
import json
from typing import Any

import aiohttp
from clients import Client, Unknown, play

APPLES = 1000


class Buyer(Client):
    def __init__(self, name: str) -> None:
        super().__init__(cookie_jar=aiohttp.DummyCookieJar())
        self.name, self.stock = name, APPLES
        self.orders: list[str] = []
        self.seen: dict[str, str] = {}

    async def call(self, method: str, path: str, **options: Any) -> tuple[int, Any]:
        answer, text = await self.ask(method, path, headers=self.seen, **options)
        self.seen["Litefs-Position"] = answer.headers["Litefs-Position"]
        return answer.status, json.loads(text)

    async def round(self) -> None:
        key = f"{self.name}-{len(self.orders)}"
        while True:
            try:
                answer = await self.call(
                    "PUT", f"/orders/{key}", json={"item": "apple", "count": 1}
                )
                break
            except Unknown:
                continue  # the key keeps it from being done twice
        assert answer == (200, {"item": "apple", "count": 1}), answer
        self.orders.append(key)
        assert (await self.call("GET", f"/orders/{key}"))[0] == 200, f"{key} is missing"
        stock = (await self.call("GET", "/items"))[1][0]["stock"]
        assert stock < self.stock, f"{stock} apples after {self.stock} and an order"
        self.stock = stock


async def main() -> None:
    buyers = [Buyer(f"buyer{i}") for i in range(4)]

    async def check() -> None:
        sold = sum(len(buyer.orders) for buyer in buyers)
        for buyer in buyers:
            for key in buyer.orders:
                assert (await buyer.call("GET", f"/orders/{key}"))[0] == 200, f"{key} is missing"
            stock = (await buyer.call("GET", "/items"))[1][0]["stock"]
            assert stock == APPLES - sold, (
                f"{stock} apples are left of {APPLES} after {sold} orders"
            )
        # More than there is, is not sold.
        pears = [
            buyer.call("PUT", f"/orders/pears-{buyer.name}", json={"item": "pear", "count": 4})
            for buyer in buyers
        ]
        assert sorted(status for status, _ in await asyncio.gather(*pears)) == [200, 200, 409, 409]

    await play(buyers, check)


asyncio.run(main())
