"""Nodes in several regions: what litefs takes, beside what the distance alone takes."""

import json
import math
import random
import sqlite3
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from statistics import median

from litefs_tools.harness import report
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.paths import BENCHES, TARGET, TOP
from litefs_tools.harness.processes import Process
from litefs_tools.harness.programs import need

from . import outages
from .options import Options
from .outages import Outage
from .sites import Layout, Program, Response, Site, running

THREE = Layout("three", ["iad", "fra", "sin"])
NEAR = Layout("near", ["iad", "ord", "yyz"], ["fra", "sin"])
SIX = Layout("six", ["iad", "fra", "sin", "syd", "gru", "nrt"])
WITH_LONDON = Layout("chat", ["iad", "lhr", "sin", "syd", "gru", "nrt"])
TITLES = {
    "three": "iad, fra, sin",
    "near": "iad, ord, yyz vote; fra, sin follow",
    "six": "iad, fra, sin, syd, gru, nrt",
}
CHAT = TOP / "examples/apps/chat"
NOTES = Program(
    [sys.executable, BENCHES / "notes.py", "{db}", "{port}", "{node}"],
    "PRAGMA journal_mode = WAL; CREATE TABLE notes(id INTEGER PRIMARY KEY, body)",
)
POSTS = """
CREATE TABLE posts(id INTEGER PRIMARY KEY, body, likes DEFAULT 2);
CREATE TABLE comments(id INTEGER PRIMARY KEY, post, author, body);
CREATE INDEX comments_by_post ON comments(post);
CREATE INDEX comments_by_author ON comments(author);
"""
NONE = "–"
USERS = ["iad", "fra", "sin"]


def spread(seconds: Sequence[float]) -> str:
    ends = f" ({min(seconds):.2f} to {max(seconds):.2f})" if len(set(seconds)) > 1 else ""
    return f"{median(seconds):.2f} s{ends}"


def beside(seconds: float, least: float) -> str:
    return f"{1000 * seconds:,.0f} ({1000 * least:,.0f})"


def errors_of(measured: Sequence[Outage]) -> str:
    return outages.listed(sum((outage.errors for outage in measured), Counter()))


def good(response: Response) -> Response:
    if response.status != 200:
        raise Failure(f"a user in {response.user} got {response.status}: {response.text}")
    return response


class Rows:
    """The measurements on one site. Each public method is a row that `--rows` can name."""

    def __init__(self, site: Site, costs: list[list[str]]) -> None:
        self.site, self.costs, self.rounds = site, costs, site.options.rounds
        self.title = TITLES.get(site.layout.name, "")
        self.kills: list[Outage] = []

    def _print(self, what: str, measured: Sequence[Outage]) -> None:
        times, least = [o.seconds for o in measured], [o.least_seconds for o in measured]
        report.row(f"{self.title}: {what}", spread(times), spread(least), errors_of(measured))

    def _kills(self) -> list[Outage]:
        while len(self.kills) < self.rounds:
            self.kills.append(outages.failover(self.site, is_cut=False))
        return self.kills

    def kill(self) -> None:
        self._print("write pause after a kill", self._kills())

    def cut(self) -> None:
        cuts = [outages.failover(self.site, is_cut=True) for _ in range(self.rounds)]
        self._print("write pause after a partition", cuts)

    def handoff(self) -> None:
        count = 10 * self.rounds
        self._print(f"no writes in a handoff, {count} in a row", outages.handoffs(self.site, count))

    def forward(self) -> None:
        """Six POSTs at once, again and again, after a quiet time. Their handler commits nothing."""
        site, count = self.site, 6 * 6 * self.rounds
        time.sleep(7)
        with ThreadPoolExecutor(6) as users:
            posts = users.map(lambda _: good(site.ask("sin", "/echo", b"note")), range(count))
            trips = sorted(p.seconds / site.distance.round_trip("sin", site.home) for p in posts)
        figure = f"{trips[math.ceil(0.99 * count) - 1]:.2f} (median {median(trips):.2f})"
        report.row("forwarded POST from sin, in round trips, 99 %", figure, "1", "none")

    def _post_and_get(self, user: str) -> tuple[Response, Response]:
        post = good(self.site.ask(user, "/notes", b"note"))
        get = good(self.site.ask(user, "/notes", Cookie=post.cookie))
        if int(get.text.split()[1]) < int(post.text.split()[1]):
            raise Failure(f"a user in {user} wrote {post.text}, and then read {get.text}")
        return post, get

    def redirect(self) -> None:
        pairs = [self._post_and_get("sin") for _ in range(4 * self.rounds)]
        times = [post.seconds + get.seconds for post, get in pairs]
        least = spread([self.site.distance.write("sin", self.site.home)])
        report.row("POST and the GET after it, from sin", spread(times), least, "none")

    def _traffic(self, work: Callable[[], object], *ways: tuple[str, str]) -> tuple[int, float]:
        """Returns the bytes on these ways during some work, and its seconds."""

        def sent() -> int:
            return sum(int(self.site.network.tell("sent", *way)) for way in ways)

        before, began = sent(), time.monotonic()
        work()
        return sent() - before, time.monotonic() - began

    def idle(self) -> None:
        ways = [(a, b) for a in self.site.regions for b in self.site.regions if a != b]
        size, seconds = self._traffic(lambda: time.sleep(2 * self.rounds), *ways)
        figure = f"{report.number(size / seconds * 3600 / 1e6)} MB an hour"
        report.row(f"{self.title}: idle, all links together", figure, NONE, NONE)

    def bytes(self) -> None:
        site, dice, count = self.site, random.Random(1), 15 * self.rounds
        letters, way = "etaoinshrdlucmfw", (site.home, "sin")
        words = ["".join(dice.choices(letters, k=dice.randint(2, 9))) for _ in range(3000)]

        def comment() -> tuple[object, ...]:
            return dice.randint(1, 2000), dice.choice(words), " ".join(dice.choices(words, k=15))

        def measure(what: str, sql: str, values: Callable[[], tuple[object, ...]]) -> None:
            def commit() -> None:
                for _ in range(count):
                    db.execute(sql, values())
                site.catch_up()

            size, seconds = self._traffic(commit, way)
            each = (size - idle_size / idle_seconds * seconds) / count
            report.row(f"bytes to a replica: {what}", report.number(each), NONE, NONE)

        insert = "INSERT INTO comments(post, author, body) VALUES (?, ?, ?)"
        with site.connect() as db:
            db.executescript(f"BEGIN; {POSTS}")
            db.executemany(
                "INSERT INTO posts(body) VALUES (?)", (comment()[2:] for _ in range(2000))
            )
            db.executemany(insert, (comment() for _ in range(2000)))
            db.execute("COMMIT")
            site.catch_up()
            time.sleep(0.5)
            idle_size, idle_seconds = self._traffic(lambda: time.sleep(3), way)
            like = "UPDATE posts SET likes = likes + 1 WHERE id = ?"
            measure("a counter", like, lambda: comment()[:1])
            measure("an insert with two indexes", insert, comment)

    def layouts(self) -> None:
        """Adds this layout to the second table."""
        site = self.site
        writes: list[str] = []
        reads: list[list[str]] = []
        for user in USERS:
            pairs = [self._post_and_get(user) for _ in range(self.rounds)]
            plain = [good(site.ask(user, "/notes")) for _ in pairs]
            strong = [good(site.ask(user, "/notes", Litefs_Consistency="strong")) for _ in pairs]
            kinds = [*zip(*pairs, strict=True), plain, strong]
            write, *others = (median(r.seconds for r in kind) for kind in kinds)
            writes.append(beside(write, site.distance.write(user, site.home)))
            reads.append([f"{1000 * read:.0f}" for read in others])
        kills = self._kills()
        failover = beside(median(outage.seconds for outage in kills), kills[0].least_seconds)
        self.costs.append(
            [self.title, *writes, failover, *map("; ".join, zip(*reads, strict=True))]
        )

    def chat(self) -> None:
        site = self.site
        namespaces = [site.network.namespaces[region] for region in ("sin", "lhr")]
        script = [chat_program().command[0], BENCHES / "chat_users.py", *namespaces]
        with Process(script, site.top / "users.log") as users:
            if (line := users.read_line()) == "going":
                if (primary := site.primary()) != site.home:
                    raise Failure(f"the role moved from {site.home} to {primary} by itself")
                site.kill(site.home)
                users.write_line("killed")
                line = users.read_line()
        seen, distance = json.loads(line), site.distance
        ways = distance.round_trip("sin", site.home) + distance.round_trip(site.home, "lhr")
        counts = f"{seen['lost']} lost and {seen['doubled']} doubled of {seen['written']}"
        errors = "; ".join([*dict.fromkeys(seen["errors"] or ["none"]), counts])
        what = "chat in six regions: from writing in sin to reading in lhr"
        least = spread([ways / 2 + distance.majority(site.home)])
        report.row(what, spread([seen["medianSeconds"]]), least, NONE)
        longest, least = spread([seen["longestSeconds"]]), spread([distance.failover(site.home)])
        report.row("the same, at most, through a kill of the primary", longest, least, errors)
        if seen["errors"] or seen["lost"] or seen["doubled"]:
            raise Failure(errors)


def chat_program() -> Program:
    python = need(TARGET / "tools/apps/python/bin/python")
    command = [python, CHAT / "chat.py", "{db}", "{port}"]
    return Program(command, (CHAT / "schema.sql").read_text(), {"always-forward": ["/live/*"]})


# Rows without faults come first, and see a calm cluster.
PLAN = [
    (THREE, ["idle", "redirect", "forward", "bytes", "layouts", "kill", "cut"]),
    (SIX, ["idle", "layouts", "kill", "handoff"]),
    (NEAR, ["layouts"]),
    (WITH_LONDON, ["chat"]),
]


def measure(options: Options, layout: Layout, names: list[str], costs: list[list[str]]) -> float:
    """Returns the most milliseconds that the emulation of the network added to a packet."""
    with running(options, layout, chat_program() if "chat" in names else NOTES) as site:
        rows = Rows(site, costs)
        for name in names:
            try:
                site.restore()
                getattr(rows, name)()
            except (Failure, sqlite3.Error) as failure:
                report.failed(f"{name} in {layout.name}", Failure(failure))
        return float(site.network.tell("late"))


def run(options: Options) -> None:
    costs: list[list[str]] = []
    late = [0.0]
    report.table("Across regions", "", "median (range)", "the distance alone", "errors for users")
    for layout, offered in PLAN:
        names = [n for n in offered if {n, f"{n}:{layout.name}"} & set(options.rows)]
        try:
            late += [measure(options, layout, names, costs)] if names else []
        except (Failure, sqlite3.Error) as failure:
            report.failed(layout.name, Failure(failure))
    if costs:
        columns = [*(f"a write from {user}" for user in USERS), "write pause after a kill"]
        columns += ["a read after the write", "a read", "a `strong` read"]
        report.table("Layouts: median in ms (the distance alone)", "layout", *columns)
        for cells in costs:
            report.row(*cells)
    print(f"\nThe emulation delivered no packet more than {max(late):.1f} ms after its time.")
