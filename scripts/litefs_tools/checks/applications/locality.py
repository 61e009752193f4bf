"""The share of views that a far visitor's own node serves, on a site of 5,000 pages.

All pages are equally likely, so most views are the first of their page. Each fifth request is a
crawler's, for a URL that it has made up. A worker on the primary commits 20 times a second, at
random moments. No request explains those commits, which is the harder case for the proxy.
"""

import contextlib
import random
import shutil
import sqlite3
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from litefs_tools.harness.dev import Dev
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.waiting import wait_for

from .application import FIRST_DATABASE, Application, Item, write_start
from .browser import Browser
from .cluster import FAR, PATIENCE, REGIONS, Setup, only_loopback, running
from .redmine import DATABASE, Redmine
from .visit import Visit, responds
from .wagtail import Wagtail

PAGE_NOS = range(1000, 6000)
LEARNING_COUNT, MEASURED_COUNT = 1000, 250
WRITES_PER_SECOND, CLIENT_COUNT, GOAL = 20, 2, 0.95


class Site(Application):
    """A small program with five kinds of URL."""

    def install(self) -> None:
        """It needs only Python."""

    def create(self, project: Path) -> None:
        shutil.copy(Path(__file__).with_name("site_program.py"), project)
        with contextlib.closing(sqlite3.connect(project / FIRST_DATABASE)) as db:
            db.executescript(
                "PRAGMA journal_mode = wal; CREATE TABLE pages(path PRIMARY KEY);"
                "INSERT INTO pages VALUES('/')"
            )
        write_start(project, f"\nexec {sys.executable} site_program.py\n")

    def log_in(self, browser: Browser) -> None:
        """It has no users."""

    def write(self, browser: Browser, name: str) -> Item:
        return Item(browser.send("POST", f"/{name}", b"").path, name)


class BusyRedmine(Redmine):
    """Has WAL mode and a busy timeout. Without them, SQLite fails its reads beside a writer."""

    def create(self, project: Path) -> None:
        super().create(project)
        for config in ("config", "instances/default/config"):
            (self.home / config / "database.yml").write_text(
                DATABASE.replace("}", ", timeout: 5000}")
            )
        with contextlib.closing(sqlite3.connect(project / FIRST_DATABASE)) as db:
            db.executescript("PRAGMA journal_mode = wal")


def copy_last(db: sqlite3.Connection, table: str, **changes: object) -> None:
    cursor = db.execute(f"SELECT * FROM {table} ORDER BY rowid DESC LIMIT 1")
    row = dict(zip((it[0] for it in cursor.description), cursor.fetchone(), strict=True)) | changes
    db.execute(f"INSERT INTO {table} VALUES({', '.join('?' * len(row))})", [*row.values()])


def add_to_site(db: sqlite3.Connection, no: int) -> str:
    path = [
        f"/about-topic-{no}",
        f"/products/{no}",
        f"/blog/{2020 + no % 7}/{1 + no % 12}/a-post-{no}",
        f"/shelf-{no % 37}/book-{no}/",
        f"/users/user{no}/posts?page={no % 3}",
    ][no % 5]
    copy_last(db, "pages", path=path)
    return path


def add_to_wagtail(db: sqlite3.Connection, no: int) -> str:
    slug = f"a-page-{no}"
    place = {"slug": slug, "url_path": f"/home/{slug}/", "path": f"00010001{no}"}
    copy_last(db, "wagtailcore_page", id=no, translation_key=f"{no:032}", **place)
    copy_last(db, "home_homepage", page_ptr_id=no)
    return f"/{slug}/"


def add_to_redmine(db: sqlite3.Connection, no: int) -> str:
    copy_last(db, "issues", id=no, root_id=no)
    return f"/issues/{no}"


# Each application, and what adds a page to its database.
SITES: dict[str, tuple[type[Application], Callable[[sqlite3.Connection, int], str]]] = {
    "site": (Site, add_to_site),
    "wagtail": (Wagtail, add_to_wagtail),
    "redmine": (BusyRedmine, add_to_redmine),
}


def connect(cluster: Dev) -> contextlib.closing[sqlite3.Connection]:
    primary = next(name for name, region in cluster.regions().items() if region.is_primary)
    if primary == FAR:
        raise Failure(f"{FAR} has become the primary")
    path = cluster.directory / primary / Application.database
    return contextlib.closing(sqlite3.connect(path, 30, check_same_thread=False))


@contextlib.contextmanager
def writes(cluster: Dev) -> Iterator[None]:
    def work(db: sqlite3.Connection) -> None:
        due = time.monotonic()
        while not done.wait((due := due + dice.expovariate(WRITES_PER_SECOND)) - time.monotonic()):
            db.executescript("INSERT INTO beside VALUES(random())")

    done, dice = threading.Event(), random.Random(1)
    with connect(cluster) as db, ThreadPoolExecutor(1) as pool:
        worker = pool.submit(work, db)
        try:
            yield
        finally:
            done.set()
        worker.result()


def local_share(cluster: Dev, browser: Browser, paths: list[str], count: int) -> float:
    def is_local(no: int) -> bool | None:
        path = random.choice(paths)
        if no % 5:
            return browser.get(path).headers["Litefs-Node"] == FAR
        junk = random.choice("/?") + random.randbytes(6).hex() + "=1"
        Browser("crawler", browser.port).exchange("GET", path + junk, None, "")
        return None

    with writes(cluster), ThreadPoolExecutor(CLIENT_COUNT) as pool:
        views = [it for it in pool.map(is_local, range(count)) if it is not None]
    return sum(views) / len(views)


def measure(setup: Setup, name: str) -> None:
    kind, add_page = SITES[name]
    application = kind()
    application.install()
    with only_loopback(), running(setup, name, application, "locality") as cluster:
        browser = Visit(application, cluster).warm_up()
        with connect(cluster) as db, db:
            db.execute("CREATE TABLE beside(value)")
            paths = [add_page(db, no) for no in PAGE_NOS]
        browser.port = cluster.regions()[FAR].port
        first = local_share(cluster, browser, paths, LEARNING_COUNT)
        shares = {"afterwards": local_share(cluster, browser, paths, MEASURED_COUNT)}
        cluster.press(f"{REGIONS.index(FAR) + 1}k")
        cluster.wait_for_line("Killed ")
        cluster.press("r")
        wait_for(f"{FAR} to be ready", lambda: responds(browser.port, "/litefs/health"), PATIENCE)
        shares["after its restart"] = local_share(cluster, browser, paths, MEASURED_COUNT)
        cluster.press("k")
        cluster.wait_for_line("Killed ", 2)
        shares["after a failover"] = local_share(cluster, browser, paths, MEASURED_COUNT)
    later = ", ".join(f"{share:.1%} {when}" for when, share in shares.items())
    print(f"{name}: {FAR} served {first:.1%} in the first {LEARNING_COUNT} requests, {later}")
    if min(shares.values()) < GOAL:
        raise Failure(f"the goal is {GOAL:.0%}")
