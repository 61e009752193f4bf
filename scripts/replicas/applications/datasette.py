"""Datasette with its plugins for passwords and CSV uploads. An upload becomes a table."""

import json
from pathlib import Path

from ..cluster import Node, wait_until
from ..install import pip, run
from .application import DATABASE, PASSWORD, SECRET, USER, Application, Item, file_content
from .browser import File

PACKAGES = (
    "datasette==0.65.5",
    "datasette-auth-passwords==1.1.1",
    "datasette-upload-csvs==0.9.1",
    "python-multipart==0.0.20",  # asgi-csrf fails with the newest
)


class Datasette(Application):
    def install(self) -> None:
        self.bin = pip("datasette", *PACKAGES)
        code = f"import datasette_auth_passwords as p; print(p.hash_password({PASSWORD!r}))"
        self.hash = run(self.bin / "python", "-c", code).strip()

    def configure(self, node: Node) -> None:
        logins = {f"{USER}_password_hash": self.hash, "actors": {USER: {"id": "root"}}}
        add = {"sql": "INSERT INTO notes VALUES (:text)", "write": True}
        metadata = {
            "plugins": {"datasette-auth-passwords": logins},
            "databases": {"app": {"allow": {"id": "root"}, "queries": {"add": add}}},
        }
        (node.home / "metadata.json").write_text(json.dumps(metadata))

    def create(self, primary: Node) -> None:
        run(
            "sqlite3", primary.mount / DATABASE, "PRAGMA journal_mode=WAL; CREATE TABLE notes(text)"
        )

    def server(self, node: Node) -> list[str | Path]:
        options = ("-m", "metadata.json", "--secret", SECRET, "--port", str(node.program_port))
        return [self.bin / "datasette", node.mount / DATABASE, *options]

    def log_in(self) -> None:
        self.browser.submit("/-/login", {"username": USER, "password": PASSWORD})

    def write(self, name: str) -> Item:
        self.browser.submit("/app/add", {"text": name})
        return Item("/app/notes", name.encode())

    def upload(self, name: str) -> Item:
        cell = file_content(name).hex()[:100_000].encode()
        file = File("csv", f"{name}.csv", b"text\n" + cell + b"\n")
        task = self.browser.submit("/-/upload-csvs", {"xhr": "1"}, file).json()["task_id"]
        # The plugin imports in the background, and its page asks for the progress like this.
        progress = f"/app/_csv_progress_/{task}.json?_shape=array"
        wait_until("the import ends", lambda: self.browser.get(progress).json()[0]["completed"])
        return Item(f"/app/{name}.csv", cell)
