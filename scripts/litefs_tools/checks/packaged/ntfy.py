"""ntfy with accounts and attachments, as in the Compose example of its page on configuration.

The example mounts the project's directory, and this one a named volume.
"""

import base64
import json
import urllib.parse

from litefs_tools.checks.applications.application import PASSWORD, picture, text_of
from litefs_tools.checks.applications.browser import SITE, Browser
from litefs_tools.harness.errors import expect
from litefs_tools.harness.install import conda

from .package import Package

VERSION = "2.21.0"


class Ntfy(Package):
    versions, port = f"ntfy {VERSION}", 80
    first_path, notes_path = "/v1/health", "/notes/json?poll=1"
    owner_command = f"NTFY_PASSWORD={PASSWORD} ntfy user add --role=admin alice"
    dockerfile = """
        FROM localhost/base
        ENV PATH=@TOOLS@:$PATH
        EXPOSE 80/tcp
        ENTRYPOINT ["ntfy"]
    """
    compose = f"""
        services:
          ntfy:
            build: .
            restart: unless-stopped
            environment:
              NTFY_BASE_URL: {SITE}
              NTFY_CACHE_FILE: /var/lib/ntfy/cache.db
              NTFY_AUTH_FILE: /var/lib/ntfy/auth.db
              NTFY_AUTH_DEFAULT_ACCESS: deny-all
              NTFY_BEHIND_PROXY: true
              NTFY_ATTACHMENT_CACHE_DIR: /var/lib/ntfy/attachments
              NTFY_ENABLE_LOGIN: true
            volumes:
              - ntfy:/var/lib/ntfy
            ports:
              - 80:80
            command: serve
        volumes:
          ntfy:
    """

    def install(self) -> None:
        self.tools = conda("ntfy", VERSION)

    def log_in(self, browser: Browser) -> None:
        account = base64.b64encode(f"{browser.user}:{PASSWORD}".encode()).decode()
        browser.headers["Authorization"] = f"Basic {account}"
        token = browser.post_json("/v1/account/token", {}).json()["token"]
        browser.headers["Authorization"] = f"Bearer {token}"

    def write(self, browser: Browser, text: str) -> None:
        query = urllib.parse.urlencode({"message": text, "filename": "picture.png"})
        browser.send("PUT", f"/notes?{query}", picture(text).content, "image/png")

    def read(self, browser: Browser, *names: str) -> None:
        messages = map(json.loads, browser.get(self.notes_path).body.splitlines())
        urls = {message["message"]: message["attachment"]["url"] for message in messages}
        for text in map(text_of, names):
            expect(text in urls, f"{text!r} is not among {list(urls)}")
            attachment = browser.get(urls[text].removeprefix(SITE))
            expect(attachment.content == picture(text).content, f"the file of {text!r} differs")
