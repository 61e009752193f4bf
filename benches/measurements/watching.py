"""What it costs that a node watches the writes of its programs (docs/operate/state.md)."""

import os
import random
import shlex
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from statistics import median

from litefs_tools.harness import report
from litefs_tools.harness.nodes import HTTP, Node
from litefs_tools.harness.paths import TARGET
from litefs_tools.harness.processes import Process, free_ports, scratch, seconds
from litefs_tools.harness.programs import need

from .options import Options

PAGE_COUNT = 150
# The list of users in Django's admin. Django opens the database anew for each request.
ADMIN = """import sys, wsgiref.simple_server
from django import conf, urls
from django.core import management, wsgi
conf.settings.configure(SECRET_KEY="x", ALLOWED_HOSTS=["*"], ROOT_URLCONF=__name__,
    STATIC_URL="/static/",
    INSTALLED_APPS=["django.contrib." + it for it in ("admin", "auth", "contenttypes")],
    TEMPLATES=[{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "mnt/app.db"}})
app = wsgi.get_wsgi_application()
from django.contrib import admin, auth
def page(request):
    request.user = User.objects.get()
    return admin.site.get_model_admin(User).changelist_view(request)
urlpatterns = [urls.path("", page), urls.path("admin/", admin.site.urls)]
management.call_command("migrate")
User = auth.get_user_model()
User.objects.create_superuser("alice")
wsgiref.simple_server.make_server("127.0.0.1", int(sys.argv[1]), app).serve_forever()
"""
FLOOD = """import os, signal
open("go").close()
for no in range(1_000_000):
    os.close(os.open(f"part{no}", os.O_CREAT | os.O_WRONLY))
    os.unlink(f"part{no}")
os.mkdir("done")
signal.pause()
"""


@contextmanager
def running(litefs: Path, source: str, command: list[str], is_watched: bool) -> Iterator[Node]:
    """A node watches only with `exec`. It then gets its own mounts, as in a container."""
    with scratch() as top, ExitStack() as stack:
        node, env = Node(need(litefs), top / "node"), {"PYTHONHASHSEED": "0"}
        (node.home / "app.py").write_text(source)
        os.mkfifo(node.home / "go")
        node.configure_static(node, {"exec": shlex.join(command)} if is_watched else {})
        apart = ["unshare", "--mount"] if is_watched else []
        mount = [*apart, node.litefs, "mount", "--config", "litefs.yml"]
        node.process = Process(mount, node.log, env, node.home)
        stack.callback(node.remove)
        node.process.wait_for("the node", node.is_ready)
        if not is_watched:
            stack.enter_context(Process(command, top / "log", env, node.home))
        yield node


def page(port: int) -> bytes:
    with HTTP.open(f"http://127.0.0.1:{port}/", timeout=60) as answer:
        return bytes(answer.read())


def serves(port: int) -> bool:
    with suppress(OSError):
        return b"alice" in page(port)
    return False


def page_seconds(litefs: Path) -> tuple[float, float]:
    """Returns the medians of a watched and an unwatched program, which take turns."""
    python, ports = need(TARGET / "tools/apps/python/bin/python"), free_ports(2)
    times: dict[int, list[float]] = {port: [] for port in ports}
    with ExitStack() as stack:
        for port in ports:
            command = [str(python), "app.py", str(port)]
            node = stack.enter_context(running(litefs, ADMIN, command, port == ports[0]))
            node.process.wait_for("a page", partial(serves, port))
        for _ in range(PAGE_COUNT):
            for port in random.sample(ports, 2):
                times[port].append(seconds(partial(page, port)))
    return median(times[ports[0]]), median(times[ports[1]])


def run(options: Options) -> None:
    rounds = [page_seconds(options.litefs) for _ in range(options.rounds)]
    ratios = [watched / plain for watched, plain in rounds]
    report.table("Watching", "measure", "value")
    plain_ms = 1000 * median(plain for _, plain in rounds)
    report.row("a page of Django's admin, unwatched, ms", report.number(plain_ms))
    spread = f"{median(ratios):.3f} ({min(ratios):.3f} to {max(ratios):.3f})"
    report.row("the same page watched, as a ratio: median (range)", spread)
    with running(options.litefs, FLOOD, [sys.executable, "app.py"], True) as node:
        with (node.home / "go").open("w"):
            before = node.process.memory_mb("VmHWM")
        node.process.wait_for("a million files", (node.home / "done").exists)
        growth = node.process.memory_mb("VmHWM") - before
    report.row("a million temporary files add to the node's peak memory, MB", f"{growth:.1f}")
