"""A platform that starts a machine again for a request, as docs/operate/sleep.md demands."""

import re
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from litefs_tools.harness.distance import Network

from .apps import App, Release
from .site import Engine, Site

WAKE = 9000  # Each machine has a network of its own, so this port is free.
PATIENCE = 60  # seconds for which the balancer repeats a refused connection


class WakingSite(Site):
    """Only a machine that gets visitors is started again, and only if it has ended with 0."""

    def __init__(
        self, engine: Engine, network: Network, app: App, flags: Sequence[str], logs: Path
    ) -> None:
        super().__init__(engine, network, app, flags, logs)
        self.may_wake = True
        self.installed: dict[str, Release] = {}
        self.changing = {node: threading.Lock() for node in network.regions}

    def let_sleep(self, after: str) -> None:
        """Holds from the next release on."""
        config = self.project / "litefs.yml"
        section = f'sleep: {{after: {after}, wake: "http://127.0.0.1:{WAKE}/{{hostname}}"}}\n'
        config.write_text(re.sub(r"(?m)^sleep: .*\n", "", config.read_text()) + section)

    def is_asleep(self, node: str) -> bool:
        return node in self.balanced and self.running[node].poll() == 0

    def wake(self, node: str) -> None:
        with self.changing[node]:
            if self.may_wake and self.is_asleep(node):
                self.engine.podman("rm", node)
                self.start(node, self.installed[node])

    def start(self, node: str, release: Release) -> None:
        self.installed[node] = release
        super().start(node, release)

    def stop(self, *nodes: str) -> None:
        for node in nodes:
            with self.changing[node]:
                self.balanced.discard(node)
        super().stop(*nodes)

    def request(self, node: str, path: str, word: str = "", port: int = 8080) -> tuple[int, str]:
        end = time.monotonic() + PATIENCE
        while True:
            status, text = super().request(node, path, word, port)
            is_refused = self.may_wake and port == 8080 and "ConnectionRefusedError" in text
            if not is_refused or node not in self.balanced or time.monotonic() > end:
                return status, text
            self.wake(node)
            time.sleep(0.05)

    @contextmanager
    def taking_wakes(self) -> Iterator[None]:
        wake = self.wake

        class Wake(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                threading.Thread(target=wake, args=[self.path[1:]]).start()
                self.send_response_only(200)
                self.end_headers()

        with ExitStack() as stack:
            for node in self.network.regions:
                with self.network.inside(node):
                    server = stack.enter_context(HTTPServer(("127.0.0.1", WAKE), Wake))
                threading.Thread(target=server.serve_forever, daemon=True).start()
                stack.callback(server.shutdown)
            yield
