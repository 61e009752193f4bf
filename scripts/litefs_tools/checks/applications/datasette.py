"""Datasette with its plugin for passwords, and a query that writes. It has no sign-up."""

import json
from pathlib import Path

from litefs_tools.harness.install import pip, run

from .application import (
    FIRST_DATABASE,
    PASSWORD,
    SECRET,
    USERS,
    Application,
    Item,
    text_of,
    write_start,
)
from .browser import Browser

PACKAGES = (
    "datasette-auth-passwords==1.1.1",
    "python-multipart==0.0.20",  # asgi-csrf fails with the newest
)


class Datasette(Application):
    language, version = "Python", "0.65.5"

    def install(self) -> None:
        self.bin = pip("datasette", f"datasette=={self.version}", *PACKAGES)

    def create(self, project: Path) -> None:
        code = f"import datasette_auth_passwords as p; print(p.hash_password({PASSWORD!r}))"
        hashed = run(self.bin / "python", "-c", code).strip()
        logins = {f"{user}_password_hash": hashed for user in USERS}
        add = {"sql": "INSERT INTO notes VALUES (:text)", "write": True}
        metadata = {
            "plugins": {"datasette-auth-passwords": logins},
            "databases": {"app": {"allow": {"id": "*"}, "queries": {"add": add}}},
        }
        (project / "metadata.json").write_text(json.dumps(metadata))
        run("sqlite3", project / FIRST_DATABASE, "CREATE TABLE notes(text)")
        write_start(
            project,
            f"""
            exec {self.bin}/datasette "$DATABASE_PATH" -m metadata.json --secret {SECRET} -p $PORT
            """,
        )

    def log_in(self, browser: Browser) -> None:
        browser.submit("/-/login", {"username": browser.user, "password": PASSWORD})

    def write(self, browser: Browser, name: str) -> Item:
        browser.submit("/app/add", {"text": text_of(name)})
        return Item(f"/app/notes?text__endswith={name}", text_of(name))
