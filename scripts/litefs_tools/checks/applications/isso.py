"""Isso, a server for comments. Only its moderator logs in, and reads them on the admin's page."""

from pathlib import Path

from litefs_tools.harness.install import pip

from .application import PASSWORD, Application, Item, text_of, write_file, write_start
from .browser import SITE, Browser


class Isso(Application):
    language, version = "Python", "0.14.0"
    first_path = "/info"

    def install(self) -> None:
        self.bin = pip("isso", f"isso=={self.version}")

    def create(self, project: Path) -> None:
        write_file(
            project / "isso.cfg",
            f"""
            [general]
            dbpath = $DATABASE_PATH
            host = {SITE}
            [server]
            listen = http://127.0.0.1:$PORT
            [admin]
            enabled = true
            password = {PASSWORD}
            [guard]
            enabled = false
            """,
        )
        write_start(project, f"\nexec {self.bin}/isso -c isso.cfg run\n")

    def log_in(self, browser: Browser) -> None:
        browser.submit("/admin/", {"password": PASSWORD}, "/login/")

    def write(self, browser: Browser, name: str) -> Item:
        comment = {"text": text_of(name), "author": browser.user, "title": "A post"}
        browser.post_json("/new?uri=/post", comment)
        return Item("/?uri=/post", text_of(name), ("/admin/?mode=1",))
