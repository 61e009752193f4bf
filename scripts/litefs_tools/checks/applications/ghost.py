"""Ghost by its Admin API, as its editor uses it. Members sign up by mail, so nobody signs up."""

import json
import os
import tarfile
import time
from pathlib import Path

from litefs_tools.harness.install import conda, debian, npm, once, run

from .application import PASSWORD, Application, Item, text_of, write_start
from .browser import SITE, Browser, File

API = "/ghost/api/admin"


class Ghost(Application):
    language, version = "JavaScript", "6.65.0"
    lines = ("--if-primary", "--files content")  # it keeps its settings and routes in memory
    fails_while_starting = True

    def install(self) -> None:
        self.node = conda("nodejs", "24.16.0")
        self.home = once("ghost", self.version, self.build) / "package"

    def build(self, home: Path) -> None:
        """Installs as Ghost's own installer does, but compiles the driver and downloads none."""
        debian("g++", "make")
        home.mkdir()
        env = {"PATH": f"{self.node}:{os.environ['PATH']}", "CI": "true"}
        archive = run("npm", "pack", "--silent", f"ghost@{self.version}", cwd=home).strip()
        with tarfile.open(home / archive) as files:
            files.extractall(home, filter="data")
        (pnpm,) = npm("pnpm", "12.4.2").parent.glob("@pnpm/exe.linux-*[0-9]/pnpm")
        run(pnpm, "install", "--prod", "--ignore-scripts", cwd=home / "package", env=env)
        gyp = self.node.parent / "lib/node_modules/npm/node_modules/node-gyp/bin/node-gyp.js"
        env["CFLAGS"] = "-O1"
        env["CXXFLAGS"] = f"-O1 -idirafter {self.node.parent}/include"  # libuv's headers
        driver = (home / "package/node_modules/better-sqlite3").resolve()
        run(
            self.node / "node", gyp, "rebuild", f"--nodedir={self.node.parent}", cwd=driver, env=env
        )

    def create(self, project: Path) -> None:
        for name in ("data", "images", "logs", "settings", "themes", "public"):
            (project / "content" / name).mkdir(parents=True)
        (project / "current").symlink_to(self.home)
        (project / "content/themes/source").symlink_to(self.home / "content/themes/source")
        config = {
            "url": SITE,
            "database": {"client": "better-sqlite3"},
            "logging": {"transports": ["stdout"], "level": "warn"},
            "security": {"staffDeviceVerification": False},  # it sends a code by mail
            "privacy": {"useTinfoil": True},
            "updateCheck": {"url": ""},
            "explore": {"update_url": "", "testimonials_url": ""},
        }
        (project / "config.production.json").write_text(json.dumps(config))
        write_start(
            project,
            f"""
            export NODE_ENV=production server__port=$PORT paths__contentPath=$PWD/content
            export database__connection__filename=$DATABASE_PATH
            exec {self.node}/node current/index.js
            """,
        )

    def open(self, browser: Browser) -> None:
        owner = {"name": "Owner", "email": "owner@example.com", "password": PASSWORD}
        browser.post_json(
            f"{API}/authentication/setup/", {"setup": [owner | {"blogTitle": "Blog"}]}
        )

    def log_in(self, browser: Browser) -> None:
        browser.post_json(
            f"{API}/session/", {"username": "owner@example.com", "password": PASSWORD}
        )
        browser.get(f"{API}/users/me/")

    def show_trap(self, far: Browser, near: Browser) -> None:
        """Makes the site private. Replicas keep their settings in memory."""

        def visit() -> None:
            for _ in range(8):
                time.sleep(0.5)
                for browser in (far, near):
                    Browser("", browser.port).exchange("GET", "/", None, "")

        visit()  # Until the page is local, the primary serves it and nothing goes wrong.
        settings = [{"key": "is_private", "value": True}, {"key": "password", "value": PASSWORD}]
        body = json.dumps({"settings": settings}).encode()
        near.send("PUT", f"{API}/settings/", body, "application/json")
        visit()  # Only pages from well after the last commit are compared.

    def write(self, browser: Browser, name: str) -> Item:
        post = {"title": name, "html": f"<p>{text_of(name)}</p>", "status": "published"}
        made = browser.post_json(f"{API}/posts/?source=html", {"posts": [post]}).json()["posts"][0]
        return Item(f"/{made['slug']}/", text_of(name), (f"{API}/posts/{made['id']}/",))

    def upload(self, browser: Browser, file: File, last: Item) -> str:
        stored = browser.post_form(f"{API}/files/upload/", {"file": file}).json()["files"][0]
        return str(stored["url"]).removeprefix(SITE)
