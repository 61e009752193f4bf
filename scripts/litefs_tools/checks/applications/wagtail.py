"""Wagtail's project template on Gunicorn. Its editor and its search write in GETs."""

import os
from pathlib import Path

from litefs_tools.harness.install import pip, run

from .application import (
    FIRST_DATABASE,
    GUNICORN,
    PASSWORD,
    USERS,
    Application,
    Item,
    text_of,
    write_start,
)
from .browser import Browser, File

# The template reads this file last. On a shared core, the time of Django's default password hash
# varies by several round trips, which would hide those of a login.
LOCAL_SETTINGS = """
import os
from .base import DATABASES

DATABASES["default"]["NAME"] = os.environ["DATABASE_PATH"]
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]  # for this test only
WAGTAIL_ENABLE_UPDATE_CHECK = False
WAGTAIL_GRAVATAR_PROVIDER_URL = None
"""


class Wagtail(Application):
    language, version = "Python", "8.0.1"
    lines = ("--files media",)

    def install(self) -> None:
        self.bin = pip("wagtail", f"wagtail=={self.version}", "django==5.2.19", GUNICORN)

    def create(self, project: Path) -> None:
        run(self.bin / "wagtail", "start", "cms", project)
        (project / "cms/settings/local.py").write_text(LOCAL_SETTINGS)
        manage = (self.bin / "python", project / "manage.py")
        env = {
            "DATABASE_PATH": f"{project}/{FIRST_DATABASE}",
            "DJANGO_SUPERUSER_PASSWORD": PASSWORD,
        }
        run(*manage, "migrate", env=env)
        for user in USERS:
            names = ("--username", user, "--email", f"{user}@example.com")
            run(*manage, "createsuperuser", "--noinput", *names, env=env)
        write_start(
            project,
            f"""
            exec {self.bin}/gunicorn --no-control-socket --bind 127.0.0.1:$PORT cms.wsgi
            """,
        )

    def env(self) -> dict[str, str]:
        """Activates the virtual environment, because `litefs dev` runs Django's migration."""
        return {"PATH": f"{self.bin}:{os.environ['PATH']}"}

    def log_in(self, browser: Browser) -> None:
        fields = {"username": browser.user, "password": PASSWORD}
        browser.submit("/admin/login/", fields).find("/admin/logout/")

    def write(self, browser: Browser, name: str) -> Item:
        fields = {"title": text_of(name), "slug": name, "action-publish": "1"}
        listing = browser.submit("/admin/pages/add/home/homepage/3/", fields)
        editor = listing.find(r'(?s)class="success".*?(/admin/pages/\d+/edit/)')
        return Item(f"/{name}/", text_of(name), (editor, f"/search/?query={name}"))

    def upload(self, browser: Browser, file: File, last: Item) -> str:
        """The list of pictures, to which the form leads, makes a thumbnail in a GET."""
        listing = browser.submit("/admin/images/add/", {"title": file.name, "file": file})
        browser.get(listing.find(rf"/media/images/{Path(file.name).stem}[\w.-]+"))
        return f"/media/original_images/{file.name}"
