"""Applications that keep their state at their own default paths. Each starts with `sh start`."""

import base64
from collections.abc import Mapping
from pathlib import Path

from litefs_tools.checks.applications.application import GUNICORN, PASSWORD, picture, text_of
from litefs_tools.checks.applications.browser import SITE, Browser, File
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.install import run

PYTHON = "/usr/bin/python3"
FASTHTML = """import os, pathlib, uvicorn
from fasthtml.common import *
app, rt, notes, Note = fast_app("data/notes.db", name=str, text=str, pk="name")
@rt("/")
def get(): return "up"
@rt("/login")
def post(session): session["user"] = "alice"; return "in"
@rt("/notes/{name}")
def post(session, name: str, text: str, file: UploadFile):
    os.makedirs("pictures", exist_ok=True)
    pathlib.Path("pictures", name).write_bytes(file.file.read())
    notes.insert(name=name, text=text)
    return session["user"]
@rt("/notes/{name}")
def get(session, name: str): return session["user"] + notes[name].text
@rt("/pictures/{name}")
def get(name: str): return FileResponse(f"pictures/{name}")
uvicorn.run(app, port=int(os.environ["PORT"]))
"""
NICEGUI = """import os, pathlib, sqlite3
from fastapi import Form, UploadFile
from nicegui import app, ui
HERE = pathlib.Path(__file__).parent
(HERE / "pictures").mkdir(exist_ok=True)
app.add_static_files("/pictures", HERE / "pictures")
db = sqlite3.connect(HERE / "notes.db", isolation_level=None)
db.execute("create table if not exists notes(name, text)")
@ui.page("/")
def index(): ui.label("up")
@app.post("/login")
async def login(): app.storage.user["name"] = "alice"
@ui.page("/notes/{name}")
async def read(name: str):
    rows = db.execute("select text from notes where name = ?", [name]).fetchall()
    ui.label(app.storage.user["name"] + rows[0][0])
@app.post("/notes/{name}")
async def write(name: str, file: UploadFile, text: str = Form()):
    (HERE / "pictures" / name).write_bytes(await file.read())
    db.execute("insert into notes values (?, ?)", (name, text))
ui.run(port=int(os.environ["PORT"]), storage_secret="same", reload=False, show=False)
"""
HUEY = """import os, pathlib, wsgiref.simple_server
from django import conf, db, http, urls
from django.core import management, wsgi
from django.core.files.storage import default_storage
from huey import SqliteHuey
BASE_DIR = pathlib.Path(__file__).parent
conf.settings.configure(SECRET_KEY="same", ALLOWED_HOSTS=["*"], ROOT_URLCONF=__name__,
    INSTALLED_APPS=["django.contrib.sessions"], MEDIA_ROOT=BASE_DIR / "var/pictures", USE_TZ=False,
    TIME_ZONE=None, MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3",
        "NAME": BASE_DIR / "db.sqlite3"}})
huey = SqliteHuey()
@huey.task()
def mail(text): pass
def page(request, kind="", name=""):
    if kind == "login": request.session["user"] = "alice"
    elif kind == "pictures": return http.FileResponse(default_storage.open(name))
    elif request.POST: default_storage.save(name, request.FILES["file"]), mail(request.POST["text"])
    waiting = [task.args for task in huey.pending()]
    return http.HttpResponse(kind and f"{request.session['user']} {waiting}")
urlpatterns = [urls.path(it, page) for it in ("", "<kind>", "<kind>/<name>")]
app = wsgi.get_wsgi_application()
management.call_command("migrate")
wsgiref.simple_server.make_server("127.0.0.1", int(os.environ["PORT"]), app).serve_forever()
"""


class Stranger:
    """A small program with its framework's defaults."""

    first_path = "/"

    def __init__(self, packages: list[str], files: Mapping[str, str]) -> None:
        self.packages, self.files = packages, {"start": f"exec {PYTHON} app.py\n", **files}

    def create(self, project: Path, tools: Path) -> None:
        for name, text in self.files.items():
            (project / name).write_text(text)

    def log_in(self, browser: Browser) -> None:
        browser.post_form("/login", {})

    def write(self, browser: Browser, name: str) -> None:
        browser.post_form(f"/notes/{name}", {"text": text_of(name), "file": picture(name)})

    def paths(self, browser: Browser, name: str) -> tuple[str, str]:
        """Returns the page with the text, and the upload."""
        return f"/notes/{name}", f"/pictures/{name}"

    def read(self, browser: Browser, name: str) -> None:
        page, upload = self.paths(browser, name)
        browser.get(page).find(text_of(name))
        if browser.get(upload).content != picture(name).content:
            raise Failure(f"{upload} differs from the upload")


class Devpi(Stranger):
    first_path = "/+api"

    def log_in(self, browser: Browser) -> None:
        browser.headers["Accept"] = "application/json"
        browser.headers["X-Devpi-Auth"] = base64.b64encode(f"root:{PASSWORD}".encode()).decode()
        browser.send("PUT", "/root/own", b'{"bases": []}', "application/json")

    def write(self, browser: Browser, name: str) -> None:
        about = {"name": name, "version": "1", "summary": text_of(name), "metadata_version": "1.1"}
        file = File(f"{name}-1.tar.gz", picture(name).content)
        browser.post_form("/root/own/", {":action": "file_upload", **about, "content": file})

    def paths(self, browser: Browser, name: str) -> tuple[str, str]:
        page = f"/root/own/{name}/1"
        return page, browser.get(page).json()["result"]["+links"][0]["href"].removeprefix(SITE)

    def read(self, browser: Browser, name: str) -> None:
        page, upload = self.paths(browser, name)
        browser.get(page).find(text_of(name))
        # With JSON, devpi would describe the file.
        if Browser("", browser.port).get(upload).content != picture(name).content:
            raise Failure(f"{upload} differs from the upload")


class Mezzanine(Stranger):
    first_path = "/admin/login/"

    def create(self, project: Path, tools: Path) -> None:
        run(tools / "mezzanine-project", "cms", project)
        with (project / "cms/local_settings.py").open("a") as settings:
            settings.write('ALLOWED_HOSTS = ["*"]\n')
        super().create(project, tools)

    def log_in(self, browser: Browser) -> None:
        fields = {"username": "admin", "password": "default", "mezzanine_login_interface": "admin"}
        browser.submit("/admin/login/?next=/admin/", fields)

    def write(self, browser: Browser, name: str) -> None:
        post = {"title": name, "content": text_of(name), "status": "2"}
        browser.submit("/admin/blog/blogpost/add/", post)
        token = next(it.value or "" for it in browser.cookies if it.name == "csrftoken")
        fields = {"folder": "", "csrfmiddlewaretoken": token}
        browser.post_form(
            "/admin/media-library/upload_file/", {**fields, "Filedata": picture(name)}
        )

    def paths(self, browser: Browser, name: str) -> tuple[str, str]:
        return f"/blog/{name}/", f"/media/uploads/{name}.png"


DEVPI = f"""set -e
[ -e ~/.devpi/server/.nodeinfo ] || {PYTHON} $BIN/devpi-init --no-root-pypi --root-passwd {PASSWORD}
exec {PYTHON} $BIN/devpi-server --offline-mode --host 127.0.0.1 --port $PORT
"""
MEZZANINE = f"""set -e
[ -s dev.db ] || {PYTHON} manage.py createdb --noinput --nodata
exec {PYTHON} manage.py runserver --noreload $PORT
"""
STRANGERS = {
    "fasthtml": Stranger(["python-fasthtml==0.15.16", "fastlite==0.2.7"], {"app.py": FASTHTML}),
    "huey": Stranger(["django==5.2.19", "huey==3.6.0"], {"app.py": HUEY}),
    "nicegui": Stranger(["nicegui==4.2.0"], {"app.py": NICEGUI}),
    "devpi": Devpi(["devpi-server==6.22.0"], {"start": DEVPI}),
    "mezzanine": Mezzanine(
        ["mezzanine==6.1.1", "django==4.2.30", "setuptools==80.9.0", GUNICORN], {"start": MEZZANINE}
    ),
}
