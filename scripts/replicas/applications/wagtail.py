"""Wagtail's project template on Gunicorn: pages in the database, documents in S3."""

from pathlib import Path

from ..cluster import Node
from ..install import once, pip, run
from . import s3
from .application import DATABASE, PASSWORD, SECRET, USER, Application, Item, file_content
from .browser import File

PACKAGES = ("wagtail==8.0.1", "django==5.2.19", "django-storages[s3]==1.14.6", "gunicorn==27.0.1")
SETTINGS = """
from cms.settings.base import *

SECRET_KEY = {secret!r}
ALLOWED_HOSTS = ["app.localhost"]
DATABASES["default"]["NAME"] = {database!r}
DATABASES["default"]["OPTIONS"] = dict(timeout=10, transaction_mode="IMMEDIATE")
STORAGES["default"] = dict(BACKEND="storages.backends.s3.S3Storage", OPTIONS={storage!r})
WAGTAILDOCS_SERVE_METHOD = "serve_view"
WAGTAIL_ENABLE_UPDATE_CHECK = False
WAGTAIL_GRAVATAR_PROVIDER_URL = None
LOGGING = dict(version=1, disable_existing_loggers=False, root=dict(handlers=["stderr"]))
LOGGING["handlers"] = dict(stderr={{"class": "logging.StreamHandler"}})
"""


class Wagtail(Application):
    uses_s3 = True
    more_keys = {"write-forwarding": "sqlite"}

    def install(self) -> None:
        self.bin = pip("wagtail", *PACKAGES)
        self.migrated = once("wagtail-database", " ".join(PACKAGES), self.migrate) / "db.sqlite3"

    def migrate(self, home: Path) -> None:
        """Creates the database once, because that takes longer than the whole test."""
        home.mkdir()
        run(self.bin / "wagtail", "start", "cms", home)
        run(self.bin / "python", home / "manage.py", "migrate")

    def configure(self, node: Node) -> None:
        run(self.bin / "wagtail", "start", "cms", node.home)
        storage = {"bucket_name": s3.BUCKET, "endpoint_url": self.s3.url, "region_name": s3.REGION}
        (node.home / "node_settings.py").write_text(
            SETTINGS.format(secret=SECRET, database=str(node.mount / DATABASE), storage=storage)
        )

    def program(self, name: str) -> list[str | Path]:
        return [*s3.ISOLATED, "DJANGO_SETTINGS_MODULE=node_settings", self.bin / name]

    def create(self, primary: Node) -> None:
        manage = [*self.program("python"), primary.home / "manage.py"]
        run(primary.litefs, "import", "-url", primary.url, "-name", DATABASE, self.migrated)
        user = ("--noinput", "--username", USER, "--email", f"{USER}@example.com")
        run(*manage, "createsuperuser", *user, env={"DJANGO_SUPERUSER_PASSWORD": PASSWORD})

    def server(self, node: Node) -> list[str | Path]:
        options = ("--preload", "--no-control-socket", "--bind", f"127.0.0.1:{node.program_port}")
        return [*self.program("gunicorn"), *options, "cms.wsgi"]

    def log_in(self) -> None:
        self.browser.submit("/admin/login/", {"username": USER, "password": PASSWORD})

    def write(self, name: str) -> Item:
        fields = {"title": f"The title of {name}", "slug": name, "action-publish": "1"}
        self.browser.submit("/admin/pages/add/home/homepage/3/", fields)
        return Item(f"/{name}/", fields["title"].encode())

    def upload(self, name: str) -> Item:
        file = File("file", f"{name}.zip", file_content(name))
        listing = self.browser.submit("/admin/documents/add/", {"title": name}, file)
        return Item(listing.find(rf'"(/documents/\d+/{file.name})"'), file.content)
