"""Roundup's classic tracker. It keeps messages and uploads in files, beside its database."""

from pathlib import Path

from litefs_tools.harness.install import pip, run

from .application import GUNICORN, PASSWORD, SECRET, Application, Item, text_of, write_start
from .browser import SITE, Browser, File

WSGI = """from roundup.cgi.wsgi_handler import RequestDispatcher

application = RequestDispatcher("tracker")
"""


class Roundup(Application):
    language, version = "Python", "2.6.0"
    database = "db"
    setup = "cp tracker/db/db {dir}"

    def install(self) -> None:
        self.bin = pip("roundup", f"roundup=={self.version}", GUNICORN)

    def create(self, project: Path) -> None:
        settings = [f"tracker_web={SITE}/", "mail_domain=example.com", "mail_debug=mail.log"]
        settings += ["mail_host=localhost", f"web_secret_key={SECRET * 2}"]
        settings += ["instant_registration=yes", "web_registration_delay=0"]
        admin = (self.bin / "roundup-admin", "-i", project / "tracker")
        run(*admin, "install", "classic", "sqlite", ",".join(settings))
        run(*admin, "initialise", PASSWORD)
        (project / "wsgi.py").write_text(WSGI)
        write_start(
            project,
            f"""
            sed -i "s|^database = .*|database = $LITEFS_DIR|" tracker/config.ini
            exec {self.bin}/gunicorn --no-control-socket --bind 127.0.0.1:$PORT wsgi:application
            """,
        )

    def sign_up(self, browser: Browser) -> None:
        fields = {"realname": browser.user, "username": browser.user, "password": PASSWORD}
        fields |= {"@confirm@password": PASSWORD, "address": f"{browser.user}@example.com"}
        browser.submit("/user?@template=register", fields, "/user").find("now registered")
        browser.cookies.clear()

    def log_in(self, browser: Browser) -> None:
        fields = {"__login_name": browser.user, "__login_password": PASSWORD}
        browser.submit("/", fields).find("Logout")

    def write(self, browser: Browser, name: str) -> Item:
        fields = {"title": text_of(name), "priority": "3"}
        page = browser.submit("/issue?@template=item", fields, "/issue")
        return Item("/issue" + page.find(r"issue (\d+) created"), text_of(name))

    def upload(self, browser: Browser, file: File, last: Item) -> str:
        fields: dict[str, str | File] = {"title": file.name, "priority": "3", "@file": file}
        page = browser.submit("/issue?@template=item", fields, "/issue")
        return "/" + page.find(rf"file\d+/{file.name}")
