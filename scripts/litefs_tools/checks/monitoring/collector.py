"""A collector of OTLP/JSON on loopback, which reads with the official Protobuf definitions."""

import base64
import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from google.protobuf import json_format
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2

KEY = "a key, with a comma"
ID_LENS = {"traceId": 16, "spanId": 8, "parentSpanId": 8}


@dataclass
class Span:
    name: str
    node: str
    trace: str
    id: str
    parent: str
    ms: float
    attributes: dict[str, Any]
    links: list[str]


@dataclass
class Collector:
    url: str = ""
    spans: list[Span] = field(default_factory=list)
    faults: list[str] = field(default_factory=list)
    # While this is not set, the collector takes requests and does not respond.
    responds: threading.Event = field(default_factory=threading.Event)

    def tree(self, trace: str, parent: str, depth: int = 0) -> list[str]:
        """Returns a line for each span below `parent`, in the order of their ends."""
        lines = []
        for span in list(self.spans):
            if (span.trace, span.parent) == (trace, parent):
                lines.append(f"{'  ' * depth}{span.name} on {span.node}")
                lines += self.tree(trace, span.id, depth + 1)
        return lines


def with_base64_ids(fields: dict[str, Any]) -> dict[str, Any]:
    """Undoes the one way in which OTLP's JSON must differ from that of Protobuf."""
    for name in ID_LENS.keys() & fields.keys():
        value = bytes.fromhex(fields[name])
        if len(value) != ID_LENS[name] or not any(value):
            raise ValueError(f"{name} is {fields[name]}")
        fields[name] = base64.b64encode(value).decode()
    return fields


def attributes(pairs: Any) -> dict[str, Any]:
    return {pair.key: getattr(pair.value, pair.value.WhichOneof("value")) for pair in pairs}


def read(body: bytes) -> Iterator[Span]:
    """Refuses an unknown field, and a value of the wrong type."""
    request = trace_service_pb2.ExportTraceServiceRequest()
    json_format.ParseDict(json.loads(body, object_hook=with_base64_ids), request)
    for resource in request.resource_spans:
        node = attributes(resource.resource.attributes)["host.name"]
        for span in (span for scope in resource.scope_spans for span in scope.spans):
            ids = span.trace_id.hex(), span.span_id.hex(), span.parent_span_id.hex()
            ms = (span.end_time_unix_nano - span.start_time_unix_nano) / 1e6
            links = [link.span_id.hex() for link in span.links]
            yield Span(span.name, node, *ids, ms, attributes(span.attributes), links)


@contextmanager
def collecting() -> Iterator[Collector]:
    collector = Collector()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            collector.responds.wait()
            head = self.path, self.headers["Content-Type"], self.headers["X-Key"]
            try:
                if head != ("/v1/traces", "application/json", KEY):
                    raise ValueError(f"the request has {head}")
                collector.spans.extend(list(read(body)))
            except (ValueError, KeyError, json_format.ParseError) as error:
                collector.faults.append(repr(error))
            self.send_response_only(200)
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        collector.url = f"http://127.0.0.1:{server.server_port}"
        collector.responds.set()
        threading.Thread(target=server.serve_forever).start()
        try:
            yield collector
        finally:
            collector.responds.set()
            server.shutdown()
