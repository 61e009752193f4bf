"""What the first visitor waits after a sleep. The machines here boot in no time."""

import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer

from litefs_tools.harness import report
from litefs_tools.harness.processes import stop

from .options import Options
from .regions import good, spread
from .sites import Layout, Site, running
from .voters import PROGRAM, WORLD

WAKE = 9000
ALONE = Layout("alone", ["iad"], is_near=True)
NEAR = Layout("near", ["iad", "ord", "yyz"], is_near=True)
FAR = Layout("far", ["iad", "ord", "yyz", "sin"], is_near=True)


class Platform:
    """Starts a machine that has ended, for a request."""

    def __init__(self, site: Site) -> None:
        self.site, self.starting = site, threading.Lock()

    def boot(self, region: str) -> None:
        with self.starting:
            if not self.site.installed[region].is_running():
                self.site.start(region)

    def awake(self) -> list[str]:
        return [name for name, node in self.site.installed.items() if node.is_running()]

    def first_write(self, user: str, started: Sequence[str] = ()) -> float:
        began = time.monotonic()
        for region in started:
            self.boot(region)
        while True:
            self.boot(user)
            response = self.site.ask(user, "/notes", b"note")
            if "ConnectionRefused" not in response.text:
                return good(response).received - began
            time.sleep(0.01)

    def server(self, region: str) -> HTTPServer:
        boot = self.boot

        class Wake(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                boot(self.path[1:])
                self.send_response_only(200)
                self.end_headers()

        with self.site.network.inside(region):
            return HTTPServer(("127.0.0.1", WAKE), Wake)


@contextmanager
def sleepy(options: Options, layout: Layout, can_wake: bool) -> Iterator[Platform]:
    with running(options, layout, PROGRAM) as site, ExitStack() as stack:
        platform = Platform(site)
        wake = {"wake": f"http://127.0.0.1:{WAKE}/{{hostname}}"} if can_wake else {}
        stop(list(site.nodes.values()))
        for region in site.regions:
            # A start waits for the last lease, which is longer for 15 seconds after a wake.
            section = {"sleep": {"after": "25s", **wake}}
            site.installed[region].configure([], site.config(region) | section)
            server = stack.enter_context(platform.server(region))
            threading.Thread(target=server.serve_forever, daemon=True).start()
            stack.callback(server.shutdown)
        platform.first_write(site.home, site.regions)
        yield platform


def measure(platform: Platform, what: str, user: str, started: Sequence[str] = ()) -> None:
    site, times = platform.site, []
    left_count = 3 if site.layout is FAR else 0
    for _ in range(site.options.rounds):
        site.wait_for("a sleep", lambda: len(platform.awake()) == left_count)
        times.append(platform.first_write(user, started))
    report.row(f"{', '.join(site.regions)}: {what}, visitor in {user}", spread(times))


def run(options: Options) -> None:
    report.table("The first write after a sleep", "regions", "time")
    for layout in ALONE, NEAR, WORLD:
        with sleepy(options, layout, can_wake=True) as platform:
            measure(platform, "all sleep", "iad")
            if layout is WORLD:
                measure(platform, "all sleep", "sin")
                measure(platform, "all start together", "iad", layout.voters)
    with sleepy(options, FAR, can_wake=False) as platform:
        measure(platform, "sin sleeps", "sin")
