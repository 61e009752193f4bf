"""Gitea: issues and sessions in the database, attachments in S3, Git in a shared directory."""

import shutil
from pathlib import Path

from ..cluster import Node
from ..install import conda, debian, run
from . import s3
from .application import DATABASE, PASSWORD, SECRET, USER, Application, Item, file_content
from .browser import SITE, File

# Gitea refuses to run as root.
AS_NOBODY = ("setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups", "--reset-env")
ISSUES = f"/{USER}/project/issues"


class Gitea(Application):
    uses_s3 = True
    if_primary = True
    more_keys = {"fuse": {"allow-other": True}}

    def install(self) -> None:
        debian("git")
        shutil.copy(conda("gitea", "1.25.5") / "gitea", self.shared)  # where all users can read it

    def configure(self, node: Node) -> None:
        home, repositories = node.home / "gitea", self.shared / "repositories"
        for directory in (home, repositories):
            directory.mkdir(exist_ok=True)
            shutil.chown(directory, "nobody")
        (home / "app.ini").write_text(f"""
            RUN_USER = nobody
            [server]
            HTTP_ADDR = 127.0.0.1
            HTTP_PORT = {node.program_port}
            ROOT_URL = {SITE}/
            DISABLE_SSH = true
            OFFLINE_MODE = true
            [database]
            DB_TYPE = sqlite3
            PATH = {node.mount / DATABASE}
            SQLITE_TIMEOUT = 10000
            [repository]
            ROOT = {repositories}
            [security]
            INSTALL_LOCK = true
            SECRET_KEY = {SECRET}
            [oauth2]
            JWT_SECRET = {"A" * 43}
            JWT_SIGNING_ALGORITHM = HS256
            [session]
            PROVIDER = db
            [indexer]
            ISSUE_INDEXER_TYPE = db
            [storage]
            STORAGE_TYPE = minio
            MINIO_ENDPOINT = 127.0.0.1:{self.s3.port}
            MINIO_ACCESS_KEY_ID = {s3.KEY}
            MINIO_SECRET_ACCESS_KEY = {s3.KEY}
            MINIO_BUCKET = {s3.BUCKET}
            [cron.update_checker]
            ENABLED = false
        """)
        shutil.chown(home / "app.ini", "nobody")

    def gitea(self, node: Node) -> list[str | Path]:
        home = node.home / "gitea"
        options = ("--work-path", home, "--config", home / "app.ini")
        return [*AS_NOBODY, *s3.ISOLATED, f"HOME={home}", self.shared / "gitea", *options]

    def create(self, primary: Node) -> None:
        user = ("--username", USER, "--password", PASSWORD, "--email", f"{USER}@example.com")
        run(*self.gitea(primary), "migrate", cwd=self.shared)
        run(*self.gitea(primary), "admin", "user", "create", *user, cwd=self.shared)

    def server(self, node: Node) -> list[str | Path]:
        return [*self.gitea(node), "web"]

    def log_in(self) -> None:
        self.browser.submit("/user/login", {"user_name": USER, "password": PASSWORD})
        self.browser.submit("/repo/create", {"uid": "1", "repo_name": "project", "private": "on"})

    def write(self, name: str) -> Item:
        text = f"The text of {name}"
        answer = self.browser.submit(f"{ISSUES}/new", {"title": name, "content": text})
        return Item(answer.json()["redirect"], text.encode())

    def upload(self, name: str) -> Item:
        file = File("file", f"{name}.zip", file_content(name))
        uuid = self.browser.submit(f"{ISSUES}/new", {}, file, f"{ISSUES}/attachments").json()[
            "uuid"
        ]
        self.browser.submit(f"{ISSUES}/new", {"title": name, "files": uuid})
        return Item(f"/attachments/{uuid}", file.content)
