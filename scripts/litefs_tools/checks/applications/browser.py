"""A browser behind a load balancer: one site with its cookies, at the port of any region."""

import http.client
import json
import re
import time
import urllib.parse
import urllib.request
from collections.abc import Mapping
from email.message import Message
from html.parser import HTMLParser
from http.cookiejar import CookieJar
from typing import Any, NamedTuple

from litefs_tools.harness.errors import Failure

HOST = "app.localhost"
SITE = f"http://{HOST}"
PATIENCE = 60  # seconds
MOST_REDIRECTS = 10
BOUNDARY = "boundary-7f3a9c51e2d84b60"


class HiddenFields(HTMLParser):
    """Reads the hidden fields of the first form that has a field of this name."""

    def __init__(self, html: str, field: str) -> None:
        super().__init__()
        self.field = field
        self.form: dict[str, str] = {}
        self.found: dict[str, str] | None = None
        self.feed(html)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        attributes = dict(attrs)
        if tag == "form":
            self.form = {}
        elif tag in ("input", "textarea", "select") and (name := attributes.get("name")):
            if attributes.get("type") == "hidden":
                self.form[name] = attributes.get("value") or ""
            if name == self.field and self.found is None:
                self.found = self.form


class Page(NamedTuple):
    path: str  # after redirects
    status: int
    headers: Message
    content: bytes

    @property
    def body(self) -> str:
        return self.content.decode(errors="replace")

    def json(self) -> Any:
        try:
            return json.loads(self.body)
        except ValueError as error:
            raise Failure(f"{self.path} is no JSON: {self.text()}") from error

    def find(self, pattern: str) -> str:
        """Returns the last group of the pattern, or all of it."""
        if not (found := re.search(pattern, self.body)):
            raise Failure(f"{self.path} lacks {pattern}: {self.text()}")
        return found[found.lastindex or 0]

    def text(self) -> str:
        plain = re.sub(r"(?s)<(script|style).*?</\1>|<.*?>", " ", self.body)
        return " ".join(plain.split())[:600]


class File(NamedTuple):
    name: str
    content: bytes


class Request(NamedTuple):
    method: str
    path: str
    seconds: float


class Browser:
    def __init__(self, user: str, port: int) -> None:
        self.user, self.port = user, port
        self.headers = {"User-Agent": "Mozilla/5.0 Firefox/140.0", "Referer": f"{SITE}/"}
        self.cookies = CookieJar()
        self.place = ""  # where the user writes, for an application that has such places
        self.requests: list[Request] = []  # a redirect counts by itself

    def exchange(self, method: str, path: str, body: bytes | None, kind: str) -> Page:
        headers = self.headers | {"Host": HOST, "Sec-Fetch-Site": "same-origin"}
        if body is not None:
            headers |= {"Content-Type": kind, "Origin": SITE}
        request = urllib.request.Request(SITE + path, headers=headers)
        self.cookies.add_cookie_header(request)
        connection = http.client.HTTPConnection("127.0.0.1", self.port, PATIENCE)
        begin = time.monotonic()
        try:
            connection.request(method, path, body, dict(request.header_items()))
            response = connection.getresponse()
            content = response.read()
        except (OSError, http.client.HTTPException) as error:
            raise Failure(f"{method} {path}: {error!r}") from error
        finally:
            connection.close()
        self.requests.append(Request(method, path, time.monotonic() - begin))
        self.cookies.extract_cookies(response, request)
        return Page(path, response.status, response.headers, content)

    def send(self, method: str, path: str, body: bytes | None = None, kind: str = "") -> Page:
        """Follows redirects within the site. It repeats no request, and an error is a failure."""
        for _ in range(MOST_REDIRECTS):
            page = self.exchange(method, path, body, kind)
            if page.status < 300:
                return page
            if page.status not in (301, 302, 303):
                raise Failure(f"{method} {path}: {page.status} {page.text()}")
            url = urllib.parse.urlsplit(urllib.parse.urljoin(SITE + path, page.headers["Location"]))
            method, path, body = "GET", url.path + (f"?{url.query}" if url.query else ""), None
        raise Failure(f"{path} redirects without end")

    def get(self, path: str) -> Page:
        return self.send("GET", path)

    def post_json(self, path: str, value: object) -> Page:
        return self.send("POST", path, json.dumps(value).encode(), "application/json")

    def post_form(self, path: str, fields: Mapping[str, str | File]) -> Page:
        if not any(isinstance(value, File) for value in fields.values()):
            body = urllib.parse.urlencode(fields).encode()
            return self.send("POST", path, body, "application/x-www-form-urlencoded")
        body = b""
        for name, value in fields.items():
            head = f'--{BOUNDARY}\r\nContent-Disposition: form-data; name="{name}"'
            if isinstance(value, File):
                head += f'; filename="{value.name}"\r\nContent-Type: image/png'
            content = value.content if isinstance(value, File) else value.encode()
            body += f"{head}\r\n\r\n".encode() + content + b"\r\n"
        body += f"--{BOUNDARY}--\r\n".encode()
        return self.send("POST", path, body, f"multipart/form-data; boundary={BOUNDARY}")

    def submit(self, path: str, fields: Mapping[str, str | File], action: str = "") -> Page:
        """Opens a page, and sends the form that has the first field, with its hidden fields."""
        page, first = self.get(path), next(iter(fields))
        if (hidden := HiddenFields(page.body, first).found) is None:
            raise Failure(f"{page.path} has no form with the field {first}: {page.text()}")
        return self.post_form(action or path, {**hidden, **fields})
