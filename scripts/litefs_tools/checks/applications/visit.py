"""A visitor in Singapore signs up, logs in, writes, uploads and reads, through a kill of the
primary. The visitor then goes on through the node's restart and a handoff.

A second visitor does the same at the primary, and each request is compared with its twin.

A program is slow at its first requests, with or without litefs. So a third visitor warms the
programs up first, at their own ports. The proxies see nothing of that: the first request of each
kind that they get is the one from Singapore, and it counts.
"""

import contextlib
import itertools
import re
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

from litefs_tools.harness.dev import Dev
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.processes import listens
from litefs_tools.harness.waiting import LONG_PATIENCE, wait_for

from .application import USERS, Application, Item, picture
from .browser import Browser, File, Request
from .cluster import FAR, PATIENCE, REGIONS, primary_of

FAILOVER = 120  # seconds, after which the failover counts as failed


class Twins(NamedTuple):
    """One request, in Singapore and at the primary. Times are in seconds."""

    name: str
    far: float
    near: float
    round_trip: float

    def extra(self) -> float:
        """Returns how many round trips longer the request took in Singapore."""
        return (self.far - self.near) / self.round_trip


class Result(NamedTuple):
    twins: dict[tuple[str, int], Twins]  # by the step, and the request's index in it
    pause: float  # the most seconds between two acknowledged writes, around the kill
    failed_count: int  # of the visitor's attempts during the failover
    upload_count: int  # of the far visitor


@contextlib.contextmanager
def step(name: str) -> Iterator[None]:
    try:
        yield
    except Failure as failure:
        raise Failure(f"{name}: {failure}") from failure


def responds(port: int, path: str) -> bool:
    with contextlib.suppress(Failure):
        return bool(Browser("", port).get(path))
    return False


class Visit:
    def __init__(
        self, application: Application, cluster: Dev, is_over: Callable[[], bool] = bool
    ) -> None:
        """Once `is_over`, the visit waits for no program."""
        self.application, self.cluster, self.is_over = application, cluster, is_over
        self.items: dict[str, list[Item]] = {user: [] for user in USERS}
        self.uploads: dict[str, list[tuple[str, File]]] = {user: [] for user in USERS}
        self.names = (f"item{no:04}" for no in itertools.count())
        self.twins: dict[tuple[str, int], Twins] = {}

    def write(self, browser: Browser) -> None:
        self.items[browser.user].append(self.application.write(browser, next(self.names)))

    def read(self, browser: Browser, item: Item | None = None) -> None:
        item = item or self.items[browser.user][-1]
        for path in (item.path, *item.other_paths):
            browser.get(path).find(re.escape(item.text))

    def upload(self, browser: Browser) -> None:
        file, last = picture(next(self.names)), self.items[browser.user][-1]
        if path := self.application.upload(browser, file, last):
            self.uploads[browser.user].append((path, file))

    def download(self, browser: Browser) -> None:
        for path, file in self.uploads[browser.user]:
            if (page := browser.get(path)).content != file.content:
                raise Failure(f"{path} is not the upload {file.name}: {page.text()[:100]!r}")

    def first_steps(self) -> dict[str, Callable[[Browser], None]]:
        return {
            "sign up": self.application.sign_up,
            "log in": self.application.log_in,
            "write": self.write,
            "read": self.read,
            "write again": self.write,
            "read again": self.read,
            "upload": self.upload,
            "download": self.download,
        }

    def wait_for_program(self, port: int) -> None:
        def has_started() -> bool:
            if self.is_over():
                raise Failure("the visit is over")
            return responds(port, self.application.first_path)

        wait_for("each copy of the program to start", has_started, PATIENCE, pause=0.5)

    def warm_up(self, *, has_proxy: bool = False) -> Browser:
        """Opens the site, and returns a visitor who has logged in and written."""
        primary, *replicas = map(self.cluster.program_port, REGIONS)
        if "if-primary: true" in self.cluster.config(FAR):
            replicas = []
        self.wait_for_program(primary)
        if has_proxy:
            primary = primary_of(self.cluster.regions()).port
        browser = Browser(USERS[0], primary)
        with step("the first visitor"):
            self.application.open(Browser("owner", primary))
            for action in self.first_steps().values():
                action(browser)
        # Only now: without the proxy, a replica's write could make one on the primary fail.
        for port in replicas:
            self.wait_for_program(port)
        paths = dict.fromkeys(it.path for it in browser.requests if it.method == "GET")
        for browser.port, path in itertools.product(replicas, paths):
            with contextlib.suppress(Failure):  # without the proxy, a replica may be behind
                browser.get(path)
        # The first request from Singapore would wait for these loans, and its twin would not.
        wait_for(
            "the end of the first visitor's loans",
            lambda: not self.cluster.has_loans(),
            LONG_PATIENCE,
        )
        return browser

    def compare(
        self, steps: dict[str, Callable[[Browser], None]], far: Browser, near: Browser
    ) -> None:
        regions = self.cluster.regions()
        far.port, near.port = regions[FAR].port, primary_of(regions).port
        requests: dict[tuple[str, str], list[Request]] = {}
        for browser, (name, action) in itertools.product((far, near), steps.items()):
            browser.requests = requests[browser.user, name] = []
            with step(f"{name}, {f'in {FAR}' if browser is far else 'at the primary'}"):
                action(browser)
            browser.requests = []
        if regions[FAR].is_primary:
            return
        for name in steps:
            there, here = requests[far.user, name], requests[near.user, name]
            if len(there) != len(here):
                raise Failure(f"{name}: the visitors made different requests: {there}, {here}")
            for index, (a, b) in enumerate(zip(there, here, strict=True)):
                label = f"{name}: {a.method} {a.path}"
                self.twins[name, index] = Twins(
                    label, a.seconds, b.seconds, regions[FAR].round_trip
                )

    def go_through_kill(self, far: Browser) -> tuple[float, int]:
        """Writes and reads until both work with the next primary. Only so long may they fail."""
        regions = self.cluster.regions()
        if regions[FAR].is_primary:
            raise Failure(f"{FAR} has become the primary before the kill")
        old = primary_of(regions).port
        self.upload(far)
        self.write(far)
        written, failed_count, problem = [time.monotonic()], 0, ""
        self.cluster.press("k")
        while True:
            was_killed = not listens(old)
            try:
                self.write(far)
                written.append(time.monotonic())
                self.read(far)
                if was_killed:
                    return max(b - a for a, b in itertools.pairwise(written)), failed_count
                problem = "the primary still runs"
            except Failure as failure:
                time.sleep(0.2)  # as a visitor who tries again
                if listens(old):
                    raise Failure(f"before it: {failure}") from failure
                if problem != str(failure):
                    print(f"  during the failover: {str(failure)[:200]}")
                problem, failed_count = str(failure), failed_count + 1
            if time.monotonic() > written[0] + FAILOVER:
                raise Failure(f"after {FAILOVER} s: {problem}")

    def go_through_handoff(self, far: Browser) -> None:
        """Restarts the killed node and hands the role over. No request may fail meanwhile."""

        def work() -> None:
            self.write(far)
            self.read(far)

        with step("the restart"):
            self.cluster.press("r")
            self.cluster.wait_for_line("Repaired ", meanwhile=work)
        with step("the handoff"):
            self.cluster.press("2h" if self.cluster.regions()[REGIONS[0]].is_primary else "1h")
            self.cluster.wait_for_line("Handed over ", meanwhile=work)

    def read_all(self, browser: Browser) -> None:
        with step("read all that was acknowledged"):
            for item in self.items[browser.user]:
                self.read(browser, item)
            self.download(browser)
            regions = self.cluster.regions()
            running = [name for name, region in regions.items() if listens(region.port)]
            self.application.check_files(browser, [self.cluster.directory / it for it in running])

    def begin(self, *, has_proxy: bool = False) -> tuple[Browser, Browser]:
        """Does all that comes before the kill. Returns the far visitor and the near one."""
        self.warm_up(has_proxy=has_proxy)
        far, near = Browser(USERS[1], 0), Browser(USERS[2], 0)
        self.compare(self.first_steps(), far, near)
        return far, near

    def run(self) -> Result:
        far, near = self.begin()
        with step("the kill"):
            pause, failed_count = self.go_through_kill(far)
        self.cluster.wait_for_line("Killed ")
        self.read_all(far)
        steps: dict[str, Callable[[Browser], None]] = {"write after the kill": self.write}
        steps |= {"read after it": self.read, "upload after it": self.upload}
        self.compare(steps, far, near)
        if not self.application.fails_while_starting:
            self.go_through_handoff(far)
        self.read_all(far)
        return Result(self.twins, pause, failed_count, len(self.uploads[far.user]))
