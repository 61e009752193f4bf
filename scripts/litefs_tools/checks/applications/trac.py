"""Trac's tickets, on its own server. The server checks passwords, so Trac has no sign-up."""

import base64
import hashlib
from pathlib import Path

from litefs_tools.harness.install import pip, run

from .application import FIRST_DATABASE, PASSWORD, USERS, Application, Item, text_of, write_start
from .browser import Browser, File


class Trac(Application):
    language, version = "Python", "1.6"
    lines = ("--files trac/files",)

    def install(self) -> None:
        self.bin = pip("trac", f"trac=={self.version}", "setuptools<81")  # for pkg_resources

    def create(self, project: Path) -> None:
        database = f"sqlite:{project / FIRST_DATABASE}"
        run(self.bin / "trac-admin", project / "trac", "initenv", "Notes", database)
        # A start that edited trac.ini would make all of `trac` state.
        inherit = r"s|^\[inherit\]|&\nfile = ../../tmp/database.ini|; /^database = /d"
        run("sed", "-i", inherit, project / "trac/conf/trac.ini")
        hashed = base64.b64encode(hashlib.sha1(PASSWORD.encode()).digest()).decode()
        (project / "htpasswd").write_text("".join(f"{it}:{{SHA}}{hashed}\n" for it in USERS))
        write_start(
            project,
            f"""
            mkdir -p tmp
            (echo "[trac]"; echo "database = sqlite:$DATABASE_PATH") >tmp/database.ini
            exec {self.bin}/tracd -s -b 127.0.0.1 -p $PORT --basic-auth '*,htpasswd,' trac
            """,
        )

    def log_in(self, browser: Browser) -> None:
        login = base64.b64encode(f"{browser.user}:{PASSWORD}".encode()).decode()
        browser.headers["Authorization"] = f"Basic {login}"
        browser.get("/login").find("logged in as")
        del browser.headers["Authorization"]

    def write(self, browser: Browser, name: str) -> Item:
        fields = {"field_summary": name, "field_description": text_of(name), "submit": "1"}
        page = browser.submit("/newticket", fields | {"action": "create"})
        return Item(page.path, text_of(name))

    def upload(self, browser: Browser, file: File, last: Item) -> str:
        ticket = last.path.partition("?")[0]
        browser.submit(f"/attachment{ticket}/?action=new", {"attachment": file})
        return f"/raw-attachment{ticket}/{file.name}"
