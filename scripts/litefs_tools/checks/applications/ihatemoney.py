"""I Hate Money, a shared budget. An account is a project, and a visitor writes bills."""

from pathlib import Path

from litefs_tools.harness.install import pip

from .application import (
    GUNICORN,
    PASSWORD,
    SECRET,
    Application,
    Item,
    text_of,
    write_file,
    write_start,
)
from .browser import Browser


class IHateMoney(Application):
    language, version = "Python", "7.2.1"

    def install(self) -> None:
        self.bin = pip("ihatemoney", f"ihatemoney=={self.version}", GUNICORN)

    def create(self, project: Path) -> None:
        write_file(
            project / "settings.cfg",
            f"""
            import os
            SQLALCHEMY_DATABASE_URI = "sqlite:///" + os.environ["DATABASE_PATH"]
            SECRET_KEY = "{SECRET}"
            SESSION_COOKIE_SECURE = False
            MAIL_SUPPRESS_SEND = True
            """,
        )
        write_start(
            project,
            f"""
            export IHATEMONEY_SETTINGS_FILE_PATH=$PWD/settings.cfg
            exec {self.bin}/gunicorn --no-control-socket --bind 127.0.0.1:$PORT ihatemoney.wsgi
            """,
        )

    def sign_up(self, browser: Browser) -> None:
        fields = {"contact_email": f"{browser.user}@example.com", "password": PASSWORD}
        fields |= {"name": browser.user, "id": browser.user, "default_currency": "XXX"}
        browser.submit("/create", fields)
        browser.submit(f"/{browser.user}/members/add", {"name": browser.user, "weight": "1"})
        browser.cookies.clear()

    def log_in(self, browser: Browser) -> None:
        browser.submit("/authenticate", {"id": browser.user, "password": PASSWORD})
        browser.place = browser.get(f"/{browser.user}/").find(r'name="payed_for"[^>]*value="(\d+)"')

    def write(self, browser: Browser, name: str) -> Item:
        bill = {"what": text_of(name), "date": "2026-01-01", "amount": "7", "bill_type": "Expense"}
        bill |= {"payer": browser.place, "payed_for": browser.place, "original_currency": "XXX"}
        browser.submit(f"/{browser.user}/add", bill)
        return Item(f"/{browser.user}/", text_of(name))
