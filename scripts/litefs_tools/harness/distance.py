"""Drives the program `wan` (litefs/testing/wan), and computes what distance alone costs."""

import ctypes
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from .errors import Failure
from .processes import Process

CLONE_NEWNET = 0x40000000
LIBC = ctypes.CDLL(None, use_errno=True)


def region_of(host: str) -> str:
    return host.partition("-")[0]


class Network:
    """Hosts, each named after its region; a second one is `iad-1`. Times are in seconds."""

    def __init__(self, wan: Path, regions: Sequence[str], log: Path) -> None:
        self.regions, self.process = list(regions), Process([wan, *map(region_of, regions)], log)
        hosts = {region: self.process.read_line().split() for region in regions}
        self.addresses = {region: host[0] for region, host in hosts.items()}
        self.namespaces = {region: host[1] for region, host in hosts.items()}
        self.round_trips = {
            (a, b): float(self.tell("round-trip", a, b)) / 1000 for a in regions for b in regions
        }

    def tell(self, command: str, *regions: str, keys: str = "") -> str:
        numbers = [str(self.regions.index(region)) for region in regions]
        self.process.write_line(" ".join([command, *numbers, *keys.split()]))
        if (response := self.process.read_line()).startswith("error"):
            raise Failure(f"wan: {response}")
        return response

    @contextmanager
    def inside(self, region: str) -> Iterator[None]:
        """Sockets and processes that this thread makes meanwhile belong to that host."""
        with open("/proc/thread-self/ns/net") as home, open(self.namespaces[region]) as there:
            enter(there.fileno())
            try:
                yield
            finally:
                enter(home.fileno())


def enter(namespace: int) -> None:
    if LIBC.setns(namespace, CLONE_NEWNET):
        raise Failure(f"cannot enter a network namespace: {os.strerror(ctypes.get_errno())}")


class Distance:
    """The least time that round trips allow: no work, no timeout and no handshake is counted."""

    def __init__(self, network: Network, voters: Sequence[str]) -> None:
        self.round_trips, self.voters = network.round_trips, voters

    def round_trip(self, a: str, b: str) -> float:
        return self.round_trips[a, b]

    def majority(self, node: str, without: str = "") -> float:
        """Returns the round trip to the farthest voter of the nearest majority."""
        times = sorted(self.round_trip(node, voter) for voter in self.voters if voter != without)
        return times[len(self.voters) // 2]

    def write(self, user: str, primary: str) -> float:
        return self.round_trip(user, primary) + self.majority(primary)

    def handoff(self, old: str, new: str, without: str = "") -> float:
        """The news travels to the new primary, a majority votes, and a majority has a commit."""
        return self.round_trip(old, new) / 2 + 2 * self.majority(new, without)

    def failover(self, old: str) -> float:
        """The same for the successor that is done first, without the old primary's help."""
        return min(self.handoff(old, new, old) for new in self.voters if new != old)
