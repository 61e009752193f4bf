"""Visitors who read and write in each region, and the audit of what they were told."""

import json
import os
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import NamedTuple

from harness.checks import expect

from .site import REGIONS, Site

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
        self.site, self.words = site, list[str]()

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
                sent, count = [], 0
                while not is_over.wait(PAUSE):
                    region, count = REGIONS[count % len(REGIONS)], count + 1
                    sent += [pool.submit(self.visit, region, writes) for writes in (False, True)]
                return [it.result() for it in sent]

            sender = pool.submit(send)
            try:
                yield visits
            finally:
                is_over.set()
                visits += sender.result()

    def audit(self) -> None:
        """Each healthy node gives the current release, and exactly the confirmed writes."""
        site, release = self.site, self.site.release
        for node in sorted(site.balanced):
            visit = self.visit(node, True)
            expect((visit.status, visit.text) == (200, release.name), visit)
            status, text = site.request(node, "/all")
            expect(status == 200, f"{node} responds with {status}: {text}")
            kinds = ("rows", ""), ("uploads", release.mark)
            for (kind, mark), found in zip(kinds, json.loads(text), strict=True):
                wanted = sorted(word + mark for word in self.words)
                odd = sorted({*wanted} ^ {*found})[:6]
                counts = f"{len(found)} {kind} for {len(wanted)} writes"
                expect(sorted(found) == wanted, f"{node} has {counts}; these differ: {odd}")
        runs = site.migrated()
        expect(all(runs.count(it) == 1 for it in release.migrations), f"migrations ran: {runs}")
