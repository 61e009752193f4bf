"""Measures the time without writes across regions: after a kill, after a cut, and in handoffs."""

import itertools
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass

from .sites import Response, Site


@dataclass(frozen=True)
class Outage:
    seconds: float
    least_seconds: float
    errors: Counter[str]


@contextmanager
def steady_users(site: Site, users: Sequence[str]) -> Iterator[list[Response]]:
    """Users take turns to POST, at two thirds of the rate that a majority can acknowledge.

    No request waits for the one before it, so a request that hangs hides nothing.
    """
    responses: list[Response] = []
    is_over, pause = threading.Event(), max(0.05, 1.5 * site.distance.majority(site.home))

    def post(user: str) -> None:
        responses.append(site.ask(user, "/notes", b"note"))

    def send() -> None:
        for user in itertools.cycle(users):
            posts.submit(post, user)
            if is_over.wait(pause):
                return

    with ThreadPoolExecutor(256) as posts, ThreadPoolExecutor(1) as sender:
        sender.submit(send)
        try:
            yield responses
        finally:
            is_over.set()


@contextmanager
def eager_users(site: Site, users: Sequence[str]) -> Iterator[list[Response]]:
    """Each user sends one POST after the other."""
    responses: list[Response] = []
    is_over = threading.Event()

    def post(user: str) -> None:
        while not is_over.wait(0.02):
            responses.append(site.ask(user, "/notes", b"note"))

    with ThreadPoolExecutor(len(users)) as pool:
        pool.map(post, users)
        try:
            yield responses
        finally:
            is_over.set()


def acknowledged(responses: Sequence[Response], by: Sequence[str]) -> list[float]:
    """Returns when users learned of the writes that these nodes made."""
    written = [r for r in responses if r.status == 200 and r.text.split()[0] in by]
    return sorted(response.received for response in written)


def failover(site: Site, is_cut: bool) -> Outage:
    """Measures from the fault until a user learns of a write of the next primary."""
    site.restore()
    old, others = site.home, site.regions[1:]
    with steady_users(site, others) as responses:
        site.wait_for("writes", lambda: len(acknowledged(responses, [old])) >= max(6, len(others)))
        began = time.monotonic()
        if is_cut:
            site.network.tell("isolate", old)
        else:
            site.kill(old)

        def all_are_served() -> bool:
            served = [r for r in responses if acknowledged([r], others)]
            return {response.user for response in served} == set(others)

        site.wait_for("writes after the fault", all_are_served)
        site.network.tell("heal")
    errors: Counter[str] = Counter()
    for response in (r for r in responses if r.status != 200):
        # Nobody can know the outcome of a write that left before the news of the fault came.
        was_under_way = response.sent < began + site.distance.round_trip(old, response.user) / 2
        errors["under way" if was_under_way else name(response)] += 1
    first = acknowledged(responses, others)[0]
    outage = Outage(first - began, site.distance.failover(old), errors)
    tell(site, f"{'cut' if is_cut else 'kill'}, {old} to {site.primary()}", outage)
    return outage


def handoff(site: Site, old: str, new: str) -> Outage:
    """Measures the longest time between acknowledged writes of users next to both nodes."""
    epoch = site.api(old, "/v1/cluster")["epoch"]
    with eager_users(site, [old, new]) as responses:
        site.wait_for("writes", lambda: acknowledged(responses, site.regions))
        command = site.command(old, "handoff", "--to", new)
        ended = time.monotonic()
        site.wait_for("writes", lambda: acknowledged(responses, site.regions)[-1] > ended)
    errors = Counter(name(response) for response in responses if response.status != 200)
    primary = site.primary()
    election_count = site.api(primary, "/v1/cluster")["epoch"] - epoch
    if command.returncode or primary != new or election_count != 1:
        errors["failed handoff"] += 1
        said = f"{command.stderr.strip()} (primary {primary}, {election_count} epochs later)"
        print(f"bench: {said}", file=sys.stderr)
    times = acknowledged(responses, site.regions)
    longest = max(after - before for before, after in itertools.pairwise(times))
    outage = Outage(longest, site.distance.handoff(old, new), errors)
    tell(site, f"handoff, {old} to {new}", outage)
    return outage


def handoffs(site: Site, count: int) -> list[Outage]:
    """Hands the role on and on. It always takes the way that was taken least often."""
    site.restore()
    taken: Counter[tuple[str, str]] = Counter()
    reached: Counter[str] = Counter()
    outages = []
    for _ in range(count):
        old = site.primary()
        ways = [(old, new) for new in reversed(site.layout.voters) if new != old]
        way = min(ways, key=lambda way: (taken[way], reached[way[1]]))
        taken[way] += 1
        reached[way[1]] += 1
        outages.append(handoff(site, *way))
    return outages


def name(response: Response) -> str:
    return f"status {response.status}" if response.status else "no response"


def listed(errors: Counter[str]) -> str:
    return ", ".join(f"{what}: {count}" for what, count in sorted(errors.items())) or "none"


def tell(site: Site, what: str, outage: Outage) -> None:
    if site.options.is_verbose:
        times = f"{outage.seconds:.2f} s (distance {outage.least_seconds:.2f} s)"
        text = f"{time.strftime('%T')} {what}: {times}; errors: {listed(outage.errors)}"
        print(text, file=sys.stderr)
