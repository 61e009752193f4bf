"""Browsers at examples/apps/django: they keep cookies, follow redirects, and send the forms that
they are given."""

import asyncio
import re

from clients import Client, Unknown, play

PASSWORD = "correct horse 7"


class Guest(Client):
    def __init__(self, name: str) -> None:
        super().__init__()
        self.name = name
        self.written: list[str] = []

    async def send_form(self, path: str, **fields: str) -> tuple[str, str]:
        _, page = await self.ask("GET", path)
        fields["csrfmiddlewaretoken"] = re.findall(
            'name="csrfmiddlewaretoken" value="(.*?)"', page
        )[0]
        answer, page = await self.ask("POST", path, data=fields)
        assert answer.status == 200, f"{path}: {answer.status} {page:.1000}"
        return answer.url.path, page

    def entries(self, page: str) -> list[str]:
        assert f"Hello, {self.name}." in page, f"{self.name} is not logged in: {page:.1000}"
        return re.findall(f"<li>{self.name}: (.*)</li>", page)

    async def come(self) -> None:
        where, _ = await self.send_form(
            "/signup", username=self.name, password1=PASSWORD, password2=PASSWORD
        )
        assert where == "/login"
        where, page = await self.send_form("/login", username=self.name, password=PASSWORD)
        assert where == "/" and self.entries(page) == []

    async def round(self) -> None:
        if not self.written:
            await self.come()
        text = f"entry {len(self.written)}"
        try:
            _, page = await self.send_form("/", text=text)
        except Unknown:
            # Nobody has told this client of a position that has it, if it was done: it has to ask
            # for all that was.
            _, page = await self.ask("GET", "/", headers={"Litefs-Consistency": "strong"})
            if text not in self.entries(page):
                return
        self.written.append(text)
        assert self.entries(page) == self.written, page
        _, page = await self.ask("GET", "/")
        assert self.entries(page) == self.written, page


async def main() -> None:
    guests = [Guest(f"guest{i}") for i in range(3)]

    async def check() -> None:
        for guest in guests * 3:
            _, page = await guest.ask("GET", "/")
            assert guest.entries(page) == guest.written, page
        # A session that was ended on one node is over on the others.
        _, page = await guests[0].ask("GET", "/")
        token = re.findall('name="csrfmiddlewaretoken" value="(.*?)"', page)[0]
        await guests[0].ask("POST", "/logout", data={"csrfmiddlewaretoken": token})
        for _ in range(3):
            answer, _ = await guests[0].ask("GET", "/")
            assert answer.url.path == "/login"

    await play(guests, check)


asyncio.run(main())
