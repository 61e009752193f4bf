"""Gitea's issues, with sessions in the database. All regions share the directory of Git."""

import shutil
from pathlib import Path

from harness.install import conda, debian

from .application import PASSWORD, SECRET, Application, Item, text_of, write_start
from .browser import SITE, Browser


class Gitea(Application):
    language, version = "Go", "1.25.5"
    line = "--if-primary"  # it has caches, queues and jobs of its own
    refuses_root = True

    def install(self) -> None:
        debian("git")
        self.bin = conda("gitea", self.version)

    def create(self, project: Path) -> None:
        shutil.copy(self.bin / "gitea", project)  # another user may not reach the tools
        write_start(
            project,
            f"""
            export HOME="$PWD/$LITEFS_REGION"
            mkdir -p "$HOME"
            cat >"$HOME/app.ini" <<END
            [server]
            HTTP_ADDR = 127.0.0.1
            HTTP_PORT = $PORT
            ROOT_URL = {SITE}/
            DISABLE_SSH = true
            OFFLINE_MODE = true
            [database]
            DB_TYPE = sqlite3
            PATH = $DATABASE_PATH
            [repository]
            ROOT = $(dirname "$LITEFS_DIR")/repositories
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
            [cron.update_checker]
            ENABLED = false
            END
            exec ./gitea web --work-path "$HOME" --config "$HOME/app.ini"
            """,
        )

    def sign_up(self, browser: Browser) -> None:
        fields = {"user_name": browser.user, "email": f"{browser.user}@example.com"}
        browser.submit("/user/sign_up", fields | {"password": PASSWORD, "retype": PASSWORD})
        browser.cookies.clear()

    def log_in(self, browser: Browser) -> None:
        browser.submit("/user/login", {"user_name": browser.user, "password": PASSWORD})
        browser.submit("/repo/create", {"repo_name": "project", "private": "on"})

    def write(self, browser: Browser, name: str) -> Item:
        fields = {"title": name, "content": text_of(name)}
        answer = browser.submit(f"/{browser.user}/project/issues/new", fields)
        return Item(answer.json()["redirect"], text_of(name))
