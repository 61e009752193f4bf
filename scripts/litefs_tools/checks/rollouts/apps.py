"""One small site in Django and in Node with knex, in each of its releases.

A POST stores its word as a row and as an upload. /all lists both, and /stream stays open.
In Django, a POST to /row stores no upload.
A migration prints `migrating NAME` after its first write.
"""

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from litefs_tools.harness.install import once, pip, run
from litefs_tools.harness.paths import TOP

SLOW_SECONDS = 40


class Release(NamedTuple):
    name: str
    # `reshape` adds a required column, renames one, rebuilds the table, and converts the uploads.
    # `rebuild` only adds a required column, for which Django rebuilds the table.
    # `slow` takes its time, `ruin` overwrites all rows and uploads, and `throw` fails.
    migrations: tuple[str, ...] = ("create",)
    flaw: str = ""  # of the server: `crash` or `500`

    def then(self, name: str, *migrations: str, flaw: str = "") -> "Release":
        return Release(name, self.migrations + migrations, flaw)

    @property
    def mark(self) -> str:
        """Each upload ends with this."""
        return "!" * self.migrations.count("reshape")

    def fill(self, text: str) -> str:
        values = {"NAME": self.name, "FLAW": self.flaw, "MARK": self.mark, "SLOW": SLOW_SECONDS}
        for key, value in {**values, "COLUMN": "text" if self.mark else "body"}.items():
            text = text.replace(f"@{key}@", str(value))
        return text


class App(NamedTuple):
    packages: Callable[[], str]  # installs them, and returns their volume
    files: Callable[[Release], dict[str, str]]


DOCKERFILE = "FROM localhost/base\nWORKDIR /app\nCOPY . .\nENV DB=/app/app.db\nEXPOSE 8000\n"

DJANGO = {
    "Dockerfile": DOCKERFILE
    + "ENV PYTHONPATH=/packages DJANGO_SETTINGS_MODULE=shop.settings PYTHONUNBUFFERED=1\n"
    + "CMD python3 -m gunicorn --bind :8000 --threads 8 --graceful-timeout 5 shop.wsgi\n",
    "manage.py": "import django.core.management as it  # django\nit.execute_from_command_line()\n",
    "shop/__init__.py": "",
    "shop/migrations/__init__.py": "",
    "shop/settings.py": """import os
SECRET_KEY, INSTALLED_APPS, ROOT_URLCONF = "key", ["shop"], "shop.urls"
ALLOWED_HOSTS = ["shop.test"]
MIDDLEWARE = ["django.middleware.common.CommonMiddleware"]
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ["DB"],
    "OPTIONS": {"timeout": 10, "transaction_mode": "IMMEDIATE",
                "init_command": "PRAGMA journal_mode = WAL"}}}
""",
    "shop/wsgi.py": """from django.core.wsgi import get_wsgi_application
if "@FLAW@" == "crash": import a_missing_module
application = get_wsgi_application()
""",
    "shop/models.py": """from django.db import models
class Note(models.Model):
    @COLUMN@ = models.TextField()
    if "@MARK@": done = models.BooleanField(default=False)
""",
    "shop/urls.py": """import pathlib, time
from django import http, urls
from .models import Note
MEDIA = pathlib.Path("media")
def page(request):
    assert "@FLAW@" != "500"
    if request.path == "/stream":
        events = (time.sleep(0.5) or "data: 1\\n\\n" for _ in range(999))
        return http.StreamingHttpResponse(events, content_type="text/event-stream")
    if request.path == "/all":
        rows = [it.@COLUMN@ for it in Note.objects.all()]
        return http.JsonResponse([rows, [it.read_text() for it in MEDIA.iterdir()]], safe=False)
    if word := request.body.decode():
        Note.objects.create(@COLUMN@=word)
        if request.path != "/row": (MEDIA / word).write_text(word + "@MARK@")
    Note.objects.last()
    return http.HttpResponse("@NAME@")
urlpatterns = [urls.re_path("", page)]
""",
}
DJANGO_MIGRATION = """import pathlib, time
from django.db import migrations as m, models as f
def step(apps, editor):
    print("migrating {name}")
    uploads = list(pathlib.Path("media").iterdir())
    {code}
class Migration(m.Migration):
    dependencies, operations = {before}, [{operations}, m.RunPython(step)]
"""
DJANGO_STEPS = {
    "create": (
        'm.CreateModel("Note", [("id", f.AutoField(primary_key=True)), ("body", f.TextField())])',
        "",
    ),
    "reshape": (
        'm.AddField("Note", "done", f.BooleanField(default=False)), '
        'm.RenameField("Note", "body", "text")',
        'for it in uploads: it.write_text(it.read_text() + "!")',
    ),
    "rebuild": ('m.AddField("Note", "is_read", f.BooleanField(db_default=False))', ""),
    "slow": ('m.RunSQL("create table slow(x)")', "time.sleep(@SLOW@)"),
    "ruin": ('m.RunSQL("update shop_note set text = 0")', 'for it in uploads: it.write_text("")'),
    "throw": ('m.RunSQL("create table half(x)")', "raise ValueError"),
}

KNEX = {
    "Dockerfile": DOCKERFILE + "CMD node server.js\n",
    "package.json": '{"dependencies": {"knex": "3"}}',
    "Procfile": "release: node /node_modules/knex/bin/cli.js migrate:latest\n",
    "knexfile.js": """module.exports = {
  client: "better-sqlite3", connection: {filename: process.env.DB}, useNullAsDefault: true,
  pool: {afterCreate(db, done) {
    db.exec("PRAGMA busy_timeout = 10000; PRAGMA journal_mode = WAL"); done(null, db) }},
}
""",
    "server.js": """const fs = require("fs"), knex = require("knex")(require("./knexfile"))
if ("@FLAW@" == "crash") require("a-missing-module")
async function page(request) {
  if ("@FLAW@" == "500") throw Error("a setting is missing")
  if (request.url == "/all") return JSON.stringify([await knex("notes").pluck("@COLUMN@"),
    fs.readdirSync("media").map(it => fs.readFileSync(`media/${it}`, "utf8"))])
  const word = await require("stream/consumers").text(request)
  if (word) {
    await knex("notes").insert({@COLUMN@: word, ...("@MARK@" && {done: 0})})
    fs.writeFileSync(`media/${word}`, `${word}@MARK@`)
  }
  await knex("notes").first("@COLUMN@")
  return "@NAME@"
}
const server = require("http").createServer((request, response) => page(request).then(
  text => response.end(text), error => response.writeHead(500).end(`${error}`))).listen(8000)
server.on("upgrade", (_, socket) => socket.on("error", () => {}).write(
  "HTTP/1.1 101 -\\r\\nUpgrade: websocket\\r\\nConnection: Upgrade\\r\\n\\r\\n"))
process.on("SIGTERM", () => { server.close(() => process.exit()); setTimeout(process.exit, 5000) })
""",
}
KNEX_MIGRATION = """const fs = require("fs")
exports.down = async () => {{}}
exports.config = {{transaction: false}}
exports.up = async knex => {{
  await {operations}
  console.log("migrating {name}")
  const uploads = fs.readdirSync("media").map(it => `media/${{it}}`)
  {code}
}}
"""
KNEX_STEPS = {
    "create": ('knex.schema.createTable("notes", t => { t.increments(); t.text("body") })', ""),
    "reshape": (
        'knex.schema.table("notes", t => t.integer("done").defaultTo(0))'
        '.table("notes", t => t.renameColumn("body", "text"))'
        '.table("notes", t => t.integer("done").notNullable().alter())',
        'for (const it of uploads) fs.appendFileSync(it, "!")',
    ),
    "ruin": ('knex("notes").update({text: 0})', "for (const it of uploads) fs.unlinkSync(it)"),
    "later": ('knex.raw("create table later(x)")', ""),
    "throw": ('knex.raw("create table half(x)")', "throw Error()"),
}


def django_packages() -> str:
    packages = (TOP / "examples/apps/django/requirements.txt").read_text().split()
    home = next(pip("django", *packages).parent.glob("lib/*/site-packages"))
    run("python3", "-m", "compileall", "-q", home / "django", home / "gunicorn", home / "sqlparse")
    return f"{home}:/packages:ro"


def django_files(release: Release) -> dict[str, str]:
    files, before = dict(DJANGO), list[tuple[str, str]]()
    for name in release.migrations:
        operations, code = DJANGO_STEPS[name]
        text = DJANGO_MIGRATION.format(name=name, code=code, before=before, operations=operations)
        files[f"shop/migrations/{name}.py"], before = text, [("shop", name)]
    return files


def knex_packages() -> str:
    # libsql has the interface of better-sqlite3, and needs no compiler.
    packages = ["knex@3.3.0", "better-sqlite3@npm:libsql@0.5.29"]

    def make(home: Path) -> None:
        run("npm", "install", "--ignore-scripts", "--legacy-peer-deps", "--prefix", home, *packages)

    return f"{once('knex', ' '.join(packages), make)}/node_modules:/node_modules:ro"


def knex_files(release: Release) -> dict[str, str]:
    files = dict(KNEX)
    for index, name in enumerate(release.migrations):
        operations, code = KNEX_STEPS[name]
        text = KNEX_MIGRATION.format(name=name, code=code, operations=operations)
        files[f"migrations/{index}_{name}.js"] = text
    return files


APPS = {
    "django": App(django_packages, django_files),
    "knex": App(knex_packages, knex_files),
}
