"""A browser behind a load balancer: one site with its cookies, and a node for each request."""

import http.client
import json
import re
import time
import urllib.error
import urllib.parse
import urllib.request
from html.parser import HTMLParser
from typing import Any, NamedTuple

from ..cluster import DIRECT, PATIENCE, Node
from ..install import Failed

SITE = "http://app.localhost"
BOUNDARY = "a-boundary-that-no-file-contains"


class File(NamedTuple):
    field: str
    name: str
    content: bytes


class HiddenFields(HTMLParser):
    def __init__(self, html: str) -> None:
        super().__init__()
        self.fields: dict[str, str] = {}
        self.feed(html)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        found = dict(attrs)
        if tag == "input" and found.get("type") == "hidden" and (name := found.get("name")):
            self.fields[name] = found.get("value") or ""


class Page(NamedTuple):
    path: str  # after redirects
    body: bytes

    def json(self) -> Any:
        try:
            return json.loads(self.body)
        except ValueError as error:
            raise Failed(f"{self.path} is no JSON: {self.text()}") from error

    def find(self, pattern: str) -> str:
        if not (found := re.search(pattern, self.body.decode())):
            raise Failed(f"{self.path} lacks {pattern}: {self.text()}")
        return found[1]

    def text(self) -> str:
        html = self.body.decode(errors="replace")
        return " ".join(re.sub(r"(?s)<script.*?</script>|<.*?>", " ", html).split())[:600]


class Browser(urllib.request.HTTPHandler):
    def __init__(self, node: Node) -> None:
        super().__init__()
        self.node = node
        self.headers = {"User-Agent": "Mozilla/5.0 Firefox/140.0", "Referer": f"{SITE}/"}
        self.durations: list[float] = []  # of all requests, in seconds
        cookies = urllib.request.HTTPCookieProcessor()
        self.opener = urllib.request.build_opener(DIRECT, cookies, self)

    def http_open(self, req: urllib.request.Request) -> http.client.HTTPResponse:
        connection = http.client.HTTPConnection("127.0.0.1", self.node.proxy_port, PATIENCE)
        return self.do_open(lambda *_, **__: connection, req)

    def send(self, path: str, body: bytes | None, content_type: str | None) -> Page:
        headers = self.headers | ({"Content-Type": content_type} if content_type else {})
        request = urllib.request.Request(SITE + path, body, headers)
        begin = time.monotonic()
        try:
            with self.opener.open(request) as answer:
                return Page(answer.url.removeprefix(SITE), answer.read())
        except urllib.error.HTTPError as error:
            text = Page(path, error.read()).text()
            raise Failed(f"{request.get_method()} {path}: {error.code} {text}") from error
        finally:
            self.durations.append(time.monotonic() - begin)

    def get(self, path: str) -> Page:
        return self.send(path, None, None)

    def post_json(self, path: str, value: object) -> Any:
        return self.send(path, json.dumps(value).encode(), "application/json").json()

    def submit(
        self, path: str, fields: dict[str, str], file: File | None = None, action: str = ""
    ) -> Page:
        """Opens a page and sends its form, with the hidden fields."""
        fields = HiddenFields(self.get(path).body.decode()).fields | fields
        if file:
            body, kind = multipart(fields, file), f"multipart/form-data; boundary={BOUNDARY}"
        else:
            body, kind = (
                urllib.parse.urlencode(fields).encode(),
                "application/x-www-form-urlencoded",
            )
        return self.send(action or path, body, kind)


def multipart(fields: dict[str, str], file: File) -> bytes:
    start = f"--{BOUNDARY}\r\nContent-Disposition: form-data; name="
    head = "".join(f'{start}"{name}"\r\n\r\n{value}\r\n' for name, value in fields.items())
    head += f'{start}"{file.field}"; filename="{file.name}"\r\n'
    head += "Content-Type: application/octet-stream\r\n\r\n"
    return head.encode() + file.content + f"\r\n--{BOUNDARY}--\r\n".encode()
