"""Visitors who read and write in each region, and the audit of what they were told."""

import itertools
import json
import os
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import NamedTuple

from litefs_tools.harness.errors import expect

from .site import Site

PAUSE = 0.4  # seconds between two visitors, who each read and write once


class Visit(NamedTuple):
    word: str  # empty for a read
    node: str
    began: float
    seconds: float
    status: int
    text: str


class Visitors:
    def __init__(self, site: Site) -> None:
        self.site, self.words, self.pause = site, list[str](), PAUSE
        self.lone_rows: list[str] = []
        self.lost_rows: set[str] = set()

    def visit(self, region: str, writes: bool) -> Visit:
        """A balancer chooses the nearest healthy node."""
        trips, began = self.site.network.round_trips, time.time()
        node = min({*self.site.balanced}, key=lambda it: trips[region, it], default=region)
        word = os.urandom(6).hex() if writes else ""
        status, text = self.site.request(node, "/", word)
        if writes and status == 200:
            self.words.append(word)
        return Visit(word, node, began, time.time() - began, status, text[:200])

    @contextmanager
    def coming(self) -> Iterator[list[Visit]]:
        """The list is filled at the end. No visitor waits for an earlier one."""
        visits, is_over = list[Visit](), threading.Event()
        with ThreadPoolExecutor(400) as pool:

            def send() -> list[Visit]:
                sent, regions = [], itertools.cycle(self.site.network.regions)
                while not is_over.wait(self.pause):
                    region = next(regions)
                    sent += [pool.submit(self.visit, region, writes) for writes in (False, True)]
                return [it.result() for it in sent]

            sender = pool.submit(send)
            try:
                yield visits
            finally:
                is_over.set()
                visits += sender.result()

    def settle(self, doubtful: set[str]) -> None:
        """Finds out what remains of writes that failed in a fault. Audits then expect just that.

        A crash between the row and the upload leaves only the row, as on one machine. A primary
        that has lost both stores the upload again, whenever it is back (docs/develop/files.md).
        """
        status, text = self.site.request(self.site.primary(), "/all")
        expect(status == 200, f"the primary responds with {status}: {text}")
        rows, uploads = json.loads(text)
        self.lost_rows |= doubtful.difference(rows)
        for word in doubtful.intersection(rows):
            is_whole = word + self.site.release.mark in uploads
            (self.words if is_whole else self.lone_rows).append(word)

    def audit(self) -> None:
        """Each healthy node gives the current release, and exactly the confirmed writes."""
        site, release = self.site, self.site.release
        for node in sorted(site.balanced):
            visit = self.visit(node, True)
            expect((visit.status, visit.text) == (200, release.name), visit)
            status, text = site.request(node, "/all")
            expect(status == 200, f"{node} responds with {status}: {text}")
            rows, uploads = json.loads(text)
            lone_uploads = [it for it in self.lost_rows if it + release.mark in uploads]
            for kind, found, mark, more in (
                ("rows", rows, "", self.lone_rows),
                ("uploads", uploads, release.mark, lone_uploads),
            ):
                wanted = sorted(word + mark for word in self.words + more)
                odd = sorted({*wanted} ^ {*found})[:6]
                counts = f"{len(found)} {kind} for {len(wanted)} writes"
                expect(sorted(found) == wanted, f"{node} has {counts}; these differ: {odd}")
        runs = site.migrated()
        expect(all(runs.count(it) == 1 for it in release.migrations), f"migrations ran: {runs}")
