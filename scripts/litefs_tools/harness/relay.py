"""An HTTP relay in front of a store. It counts requests, and injects faults.

`Relay.rule` chooses the fault for each request. The relay keeps the header `Host`, so signatures
stay valid.
"""

import contextlib
import enum
import http.client
import threading
import time
from collections import Counter
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple

SLOW_SECONDS = 0.4


class Fault(enum.Enum):
    ERROR = "responds with 500"
    UNAVAILABLE = "responds with 503"
    THROTTLED = "responds with 429"
    SLOW = "passes the request on late"
    TORN_UPLOAD = "passes half of the request's body on, and hangs up"
    TORN_DOWNLOAD = "passes half of the response's body on, and hangs up"
    SILENT_DOWNLOAD = "passes half of the response's body on, and then sends nothing"
    LOST_RESPONSE = "passes the request on, and hangs up"
    HELD = "passes the request on after `release`, even if the client has gone"
    OUTAGE = "hangs up"


STATUSES = {Fault.ERROR: 500, Fault.UNAVAILABLE: 503, Fault.THROTTLED: 429}


class Request(NamedTuple):
    kind: str  # PUT, LIST, GET, HEAD, DELETE, or POST for the ends of an upload in parts
    path: str  # with the query


class Relay(ThreadingHTTPServer):
    """A context manager. `counts` has the kinds, "bytes up" and "bytes down"."""

    request_queue_size = 128

    def __init__(self, store_port: int) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.store_port, self.port = store_port, self.server_address[1]
        self.rule: Callable[[Request], Fault | None] = lambda _: None
        self.counts: Counter[str] = Counter()
        self.requests: list[Request] = []
        self.faults: Counter[Fault] = Counter()
        # The requests that were held, and the statuses of those that have reached the store since.
        self.held: list[Request] = []
        self.held_statuses: list[int] = []
        self.lock, self.released = threading.Lock(), threading.Event()

    def __enter__(self) -> "Relay":
        threading.Thread(target=self.serve_forever, args=[0.05], daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.release()
        self.shutdown()
        self.server_close()

    def fail(self, fault: Fault, kind: str | None = None) -> None:
        """Gives all requests the fault, or those of one kind."""
        self.rule = lambda request: fault if kind in (None, request.kind) else None

    def heal(self) -> None:
        """Ends the faults for new requests."""
        self.rule = lambda _: None

    def release(self) -> None:
        """Lets the held and the silent requests go on."""
        released, self.released = self.released, threading.Event()
        released.set()

    def admit(self, request: Request, body_len: int) -> Fault | None:
        with self.lock:
            self.counts.update({request.kind: 1, "bytes up": body_len})
            self.requests.append(request)
            if fault := self.rule(request):
                self.faults[fault] += 1
            if fault is Fault.HELD:
                self.held.append(request)
            return fault


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Relay

    def log_message(self, format: str, *_: Any) -> None:
        pass

    def handle(self) -> None:
        self.store = http.client.HTTPConnection("127.0.0.1", self.server.store_port, 120)
        with (
            contextlib.closing(self.store),
            contextlib.suppress(OSError, http.client.HTTPException),
        ):
            super().handle()

    def kind(self) -> str:
        path, _, query = self.path.partition("?")
        if self.command == "GET" and (path.strip("/").count("/") == 0 or "comp=list" in query):
            return "LIST"
        return "DELETE" if self.command == "POST" and query.startswith("delete") else self.command

    def serve(self) -> None:
        body_len = int(self.headers.get("Content-Length", 0))
        body, released = self.rfile.read(body_len), self.server.released
        if len(body) < body_len:
            raise ConnectionAbortedError
        fault = self.server.admit(Request(self.kind(), self.path), body_len)
        if fault in STATUSES:
            self.respond(STATUSES[fault], [("Content-Length", "0")])
            return
        if fault is Fault.OUTAGE:
            raise ConnectionAbortedError
        if fault is Fault.SLOW:
            time.sleep(SLOW_SECONDS)
        if fault is Fault.HELD:
            released.wait()
        response = self.forward(body, fault)
        content = response.read()
        if fault is Fault.HELD:
            self.server.held_statuses.append(response.status)
        if fault is Fault.LOST_RESPONSE:
            raise ConnectionAbortedError
        with self.server.lock:
            self.server.counts["bytes down"] += len(content)
        headers = {name.lower(): value for name, value in response.getheaders()}
        headers.pop("transfer-encoding", None)
        self.respond(response.status, [*({"content-length": str(len(content))} | headers).items()])
        if fault in (Fault.TORN_DOWNLOAD, Fault.SILENT_DOWNLOAD):
            self.wfile.write(content[: len(content) // 2])
            released.wait(None if fault is Fault.SILENT_DOWNLOAD else 0)
            raise ConnectionAbortedError
        self.wfile.write(content)

    def forward(self, body: bytes, fault: Fault | None) -> http.client.HTTPResponse:
        self.store.close()  # the store may have closed an idle connection
        self.store.putrequest(self.command, self.path, skip_host=True, skip_accept_encoding=True)
        for name, value in self.headers.items():
            self.store.putheader(name, value)
        if fault is Fault.TORN_UPLOAD and body:
            self.store.endheaders(body[: len(body) // 2])
            raise ConnectionAbortedError
        self.store.endheaders(body)
        return self.store.getresponse()

    def respond(self, status: int, headers: list[tuple[str, str]]) -> None:
        self.send_response_only(status)
        for name, value in headers:
            self.send_header(name, value)
        self.end_headers()

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = serve
