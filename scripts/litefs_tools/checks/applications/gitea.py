"""Gitea's issues, with sessions in the database. An upload is a `git push`."""

import shutil
import tempfile
from pathlib import Path

from litefs_tools.harness.install import conda, debian, run

from .application import PASSWORD, SECRET, Application, Item, text_of, write_start
from .browser import SITE, Browser, File
from .cluster import AS_NOBODY


def git(*words: str | Path) -> str:
    return run("git", "-c", "user.name=A", "-c", "user.email=a@example.com", *words)


def url_of(browser: Browser) -> str:
    return f"http://{browser.user}:{PASSWORD}@127.0.0.1:{browser.port}/{browser.user}/project.git"


class Gitea(Application):
    language, version = "Go", "1.25.5"
    lines = ("--if-primary",)  # it has caches, queues and jobs of its own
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
            APP_DATA_PATH = $LITEFS_DIR
            [database]
            DB_TYPE = sqlite3
            PATH = $DATABASE_PATH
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
        fields = {"repo_name": "project", "private": "on", "default_branch": "main"}
        browser.submit("/repo/create", fields | {"auto_init": "on", "readme": "Default"})

    def write(self, browser: Browser, name: str) -> Item:
        fields = {"title": name, "content": text_of(name)}
        answer = browser.submit(f"/{browser.user}/project/issues/new", fields)
        return Item(answer.json()["redirect"], text_of(name))

    def upload(self, browser: Browser, file: File, last: Item) -> str:
        with tempfile.TemporaryDirectory() as clone:
            git("clone", url_of(browser), clone)
            Path(clone, file.name).write_bytes(file.content)
            git("-C", clone, "add", file.name)
            git("-C", clone, "commit", "--message", file.name)
            git("-C", clone, "push", "origin", "HEAD:main")
        return f"/{browser.user}/project/raw/branch/main/{file.name}"

    def check_files(self, browser: Browser, mounts: list[Path]) -> None:
        for mount in mounts:
            repository = mount / "gitea-repositories" / browser.user / "project.git"
            run(*AS_NOBODY, "git", "--git-dir", repository, "fsck", "--full", "--strict", "main")
