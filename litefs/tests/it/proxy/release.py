"""A web program with a migration. Its arguments: step, port, mount, release, the test's directory.

The words of a release's name say what it does.
"""

import contextlib
import http.server
import sqlite3
import sys
import threading
import time
from pathlib import Path

step, port, release = sys.argv[1], int(sys.argv[2]), sys.argv[4]
mount, top = Path(sys.argv[3]), Path(sys.argv[5])
column = "text" if "renames" in release else "body"
turn = threading.Lock()


def connect(name: str = "app.db") -> sqlite3.Connection:
    return sqlite3.connect(mount / name, timeout=10, isolation_level=None)


def stop_at(word: str) -> None:
    """Waits for the test, if the release has that word."""
    if word in release:
        (top / word).touch()
        while not (top / "go").exists():
            time.sleep(0.02)


def has_renamed(db: sqlite3.Connection) -> bool:
    return any(row[1] == "text" for row in db.execute("pragma table_info(notes)").fetchall())


def note_start(word: str) -> None:
    with (top / f"starts-{release}").open("a") as log:
        log.write(f"{word}{' on a replica' if (mount / '.primary').exists() else ''};")


def make_unless_found(name: str) -> None:
    if not (mount / name).exists():
        with contextlib.closing(connect(name)) as db:
            db.execute("create table made(x)")


def swap_in_a_copy() -> None:
    with contextlib.closing(connect("old.db")) as old:
        old.execute("vacuum into ?", [str(mount / "copy.db")])
    with contextlib.closing(connect("copy.db")) as copy:
        copy.execute("create table swapped(x)")
    (mount / "copy.db").rename(mount / "old.db")


def migrate() -> None:
    note_start("migrate")
    if "tests" in release:
        make_unless_found("tested.db")
    if "swaps" in release:
        swap_in_a_copy()
    db, photo = connect(), mount / "media/photo"
    if "exclusive" in release:
        db.executescript("pragma locking_mode=exclusive; create table exclusive(x)")
    if not db.execute("pragma table_info(notes)").fetchall():
        mode = "delete" if "journal" in release else "wal"
        db.executescript(f"pragma journal_mode={mode}; create table notes(body)")
        with contextlib.closing(connect("old.db")) as old:
            old.execute("create table t(x)")
        photo.parent.mkdir(exist_ok=True)
        photo.write_text("photo")
    if "adds" in release:
        db.execute("create table if not exists added(x)")
    if "renames" in release and not has_renamed(db):
        rows = db.execute("select body from notes").fetchall()
        stop_at("reads")
        db.executescript("drop table notes; create table notes(text)")
        db.executemany("insert into notes values(?)", rows)
        text = photo.read_text()
        with photo.open("w") as file:
            print("converted", text, end="", file=file, flush=True)
            stop_at("converts")
        connect("new.db").execute("create table t(x)")
        (mount / "old.db").unlink()
        stop_at("stalls")
    if "fails" in release:
        sys.exit(3)
    with (top / "migrations").open("a") as log:
        log.write(f"{release} ")


def write_on_replica(end: str) -> None:
    """Writes a file and a row, one request at a time. `end` is "commit" or "rollback"."""
    (top / end).touch()
    with turn, contextlib.closing(connect()) as db:
        (mount / "media" / end).write_text("thumbnail")
        db.execute("select * from notes").fetchall()
        (top / "thread").write_text(str(threading.get_native_id()))
        db.executescript("begin; insert into notes values('x')")
        stop_at("holds")
        db.execute(end)


def send_mails() -> None:
    """Runs three jobs. Each commits a row, and then has an effect outside."""
    db = connect()
    for _ in range(3):
        time.sleep(0.3)
        db.execute("insert into notes values('mail')")
        with (top / "mails").open("a") as log:
            log.write("x")


def send_report() -> None:
    """Runs a job that stores a file, and then has an effect outside."""
    (top / "reports").touch()
    (mount / "media/report").write_text("report")
    (top / "mails").touch()


def status_of(path: str) -> int:
    if "500" in release or ("needs" in release and (top / "outage").exists()):
        return 500
    if "503" in release:
        return 503
    return 404 if path.startswith("/static/") and path != f"/static/{release}" else 200


def count_visit() -> int:
    """Reads and then writes, one request at a time. Returns the status."""
    with turn, contextlib.closing(connect()) as db:
        time.sleep(0.01)
        try:
            db.executescript("begin; select * from notes; insert into notes values('x'); commit")
        except sqlite3.OperationalError:
            return 500
    return 204


class Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        if self.path.endswith("/visit"):
            self.send_response(count_visit())
            self.end_headers()
            return
        if self.path.startswith("/local/") and (mount / ".primary").exists():
            write_on_replica(self.path.removeprefix("/local/"))
            self.send_error(500)
            return
        if self.path.startswith("/slow"):
            with (top / "runs").open("a") as log:
                log.write("x")
            stop_at("dawdles")
            time.sleep(8 if self.command == "POST" or "pay" in self.path else 0.6)
        with contextlib.closing(connect()) as db:
            if self.command == "POST":
                db.execute(f"insert into notes({column}) values('x')")
            if "session" in release:
                began = time.monotonic()
                db.execute("insert into notes values(null)")
                with (top / "session").open("a") as log:
                    print(time.monotonic() - began, file=log)
            [(count,)] = db.execute(f"select count({column}) from notes")
        text = f"{release} {count}".encode()
        self.send_response(status_of(self.path))
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text)

    def do_POST(self) -> None:
        self.do_GET()


if step == "migrate":
    migrate()
elif "crashes" in release:
    sys.exit(4)
else:
    note_start("serve")
    stop_at("boots")
    if "makes" in release:
        make_unless_found("made.db")
    if "insists" in release and (mount / ".primary").exists():
        sys.exit(5)
    if "seeds" in release:
        connect().execute("insert into notes values('seed')")
        sys.exit(4)
    if "itself" in release:
        connect().execute("create table added(x)")
    server = http.server.ThreadingHTTPServer(
        ("127.0.0.1", 0 if "astray" in release else port), Page
    )
    if "mails" in release:
        threading.Thread(target=send_mails, daemon=True).start()
    if "reports" in release:
        threading.Thread(target=send_report, daemon=True).start()
    server.serve_forever()
