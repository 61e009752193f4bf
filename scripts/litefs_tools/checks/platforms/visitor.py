"""A visitor who writes all the time, and the audit of the responses."""

import http.client
import itertools
import json
import os
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple

from litefs_tools.harness.errors import expect

Address = tuple[str, int]
PAUSE = 0.3  # seconds between two writes
# The migrations rewrite each upload, and must end before a waiting write times out.
WRITES_PER_UPLOAD = 20


class Response(NamedTuple):
    status: int  # 0 if no response came
    text: str


class Visit(NamedTuple):
    word: str
    has_upload: bool
    response: Response
    seconds: float


def request(address: Address, path: str, word: str = "", timeout: float = 60) -> Response:
    """Posts the word, if there is one."""
    headers = {"Host": "shop.test", "Sec-Fetch-Site": "same-origin"}
    headers |= {"Litefs-Consistency": "strong"} if path == "/all" else {}
    try:
        with closing(http.client.HTTPConnection(*address, timeout=timeout)) as connection:
            connection.request("POST" if word else "GET", path, word or None, headers)
            response = connection.getresponse()
            return Response(response.status, response.read().decode())
    except (OSError, http.client.HTTPException) as error:
        return Response(0, repr(error))


class Visitor:
    def __init__(self, entrance: Callable[[], Address], log: Path) -> None:
        self.entrance, self.log = entrance, log
        self.visits: list[Visit] = []
        self.numbers = itertools.count()

    def write(self) -> Response:
        word, began = os.urandom(6).hex(), time.monotonic()
        address, has_upload = self.entrance(), next(self.numbers) % WRITES_PER_UPLOAD == 0
        response = request(address, "/" if has_upload else "/row", word)
        visit = Visit(word, has_upload, response, time.monotonic() - began)
        self.visits.append(visit)
        with self.log.open("a") as log:
            log.write(f"{time.strftime('%T')} {visit.seconds:.1f} s {address} {word} {response}\n")
        return response

    @contextmanager
    def writing(self) -> Iterator[list[Visit]]:
        """The list is filled at the end. No write waits for another, and none is repeated."""
        visits, earlier_count, is_over = list[Visit](), len(self.visits), threading.Event()
        with ThreadPoolExecutor(250) as pool:

            def send() -> None:
                sent = [pool.submit(self.write)]
                while not is_over.wait(PAUSE):
                    sent.append(pool.submit(self.write))
                for write in sent:
                    write.result()

            sender = pool.submit(send)
            try:
                yield visits
            finally:
                is_over.set()
                sender.result()
                visits += self.visits[earlier_count:]

    def audit(self, node: Address, mark: str) -> None:
        """The node has each acknowledged write once. A write that failed may be there too."""
        status, text = request(node, "/all")
        expect(status == 200, f"{node} responds with {status}: {text[:200]}")
        rows, uploads = json.loads(text)
        for kind, found, visits, end in (
            ("rows", rows, self.visits, ""),
            ("uploads", uploads, [it for it in self.visits if it.has_upload], mark),
        ):
            confirmed = {it.word + end for it in visits if it.response.status == 200}
            lost, odd = confirmed - {*found}, {*found} - {it.word + end for it in visits}
            expect(not lost, f"{node} lacks {len(lost)} of {len(confirmed)} acknowledged {kind}")
            expect(not odd, f"{node} has {kind} that nobody wrote: {sorted(odd)[:5]}")
            expect(len(found) == len({*found}), f"{node} has {kind} twice")
