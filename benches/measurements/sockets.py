"""What the idle tabs of other regions cost the primary."""

import queue
import socket
import threading
import time
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from statistics import median

from litefs_tools.harness import report
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.nodes import Node, Settings
from litefs_tools.harness.processes import scratch
from litefs_tools.harness.programs import output
from litefs_tools.harness.report import number

from .capped import MEMORY_MB, anonymous_mb, peak_mb
from .clients import PRIMARY, Site
from .cpu import CHOSEN, connect
from .crowds import allow_many_files
from .options import Options

PATIENCE = 30  # seconds
PAGE_COUNT = 100
# As much as a browser and a balancer send.
BROWSER = "".join(f"X-Header-{no}: {'v' * 40}\r\n" for no in range(18))
UPGRADE = "Connection: upgrade\r\nUpgrade: websocket\r\n"
STREAM = "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n"
PAGE = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 4\r\n\r\nnews"
# The name, the count, the request's headers, and what the program sends first and last.
KINDS = [
    ("WebSockets", 3000, UPGRADE, f"HTTP/1.1 101 Go\r\n{UPGRADE}\r\nhello", "news"),
    ("event streams", 3000, "Accept: text/event-stream\r\n", f"{STREAM}hello", "news"),
    ("long polls", 1000, "", "", PAGE),
]


class Tabs(Site):
    """This process plays the program. Only the first node has the budget of a small machine."""

    def __init__(self, litefs: Path, top: Path, program: socket.socket) -> None:
        self.program = program
        super().__init__(litefs, top, 3, CHOSEN, own=self._own)
        self.requests: queue.Queue[socket.socket] = queue.Queue()
        threading.Thread(target=self._serve, daemon=True).start()

    def _own(self, node: Node) -> Settings:
        keys = {"target": f"127.0.0.1:{self.program.getsockname()[1]}", "always-forward": ["/*"]}
        memory = f"{MEMORY_MB // 4}MiB" if node is self.nodes[0] else "1GiB"
        return {**node.proxied(**keys), "memory": memory}

    def _serve(self) -> None:
        while self.program.fileno() >= 0:
            with suppress(OSError):
                link = self.program.accept()[0]
                if link.recv(65536).startswith(b"GET /idle"):
                    self.requests.put(link)
                else:
                    with link:
                        link.sendall(PAGE.encode())

    def page_ms(self, index: int) -> float:
        began = time.monotonic()
        with closing(connect(self.port(index))) as link:
            link.request("GET", "/")
            if (status := link.getresponse().status) != 200:
                raise Failure(f"a page got {status}")
        return 1000 * (time.monotonic() - began)


def expect(tab: socket.socket, word: bytes) -> None:
    text = b""
    while word not in text:
        text += (part := tab.recv(4096))
        if not part or text.startswith(b"HTTP/1.1 5"):
            raise Failure(f"a tab got {text!r}")


def measure(site: Tabs, count: int, headers: str, first: str, last: str) -> list[float]:
    site.page_ms(1)
    before, tabs, links = anonymous_mb(site.primary), [], []
    with ExitStack() as stack:
        for no in range(count):
            address = ("127.0.0.1", site.port(1 + no % 2))
            tabs.append(stack.enter_context(socket.create_connection(address, PATIENCE)))
            tabs[-1].sendall(f"GET /idle HTTP/1.1\r\nHost: a\r\n{BROWSER}{headers}\r\n".encode())
            try:
                links.append(stack.enter_context(site.requests.get(timeout=PATIENCE)))
            except queue.Empty:
                raise Failure(f"the program got only {no} tabs") from None
            links[-1].sendall(first.encode())
            expect(tabs[-1], b"hello" if first else b"")
        pages = []
        for no in range(PAGE_COUNT):
            pages.append(site.page_ms(PRIMARY if no % 2 else 1))
            time.sleep(0.03)
        idle = anonymous_mb(site.primary)
        for link in links:
            link.sendall(last.encode())
        for tab in tabs:
            expect(tab, b"news")
        each = 1000 * (idle - before) / count
        return [before, idle, each, peak_mb(site.primary), median(pages), max(pages)]


def run(options: Options) -> None:
    allow_many_files()
    report.table(
        f"Idle forwarded tabs, with TLS and the budget of a machine of {MEMORY_MB} MB",
        "",
        "the primary before, MB",
        "with the tabs",
        "a tab, KB",
        "peak with a message to all, MB",
        "a page: median, ms",
        "slowest",
    )
    for name, count, headers, first, last in KINDS:
        with (
            scratch() as top,
            socket.create_server(("127.0.0.1", 0)) as program,
            Tabs(options.litefs, top, program) as site,
        ):
            site.primary = site.nodes[0]
            output(options.litefs, "promote", "--url", site.primary.url)
            figures = measure(site, count, headers, first, last)
            report.row(f"{count:,} {name}", *map(number, figures))
