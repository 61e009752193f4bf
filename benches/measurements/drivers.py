"""Drivers of several languages in a mount with the settings of `litefs init`, and in a plain one.

Each directory has its own process, so the plain directory's has no library. The processes take
short turns. A cell is the median of the turns' ratios, and then its confidence interval.
"""

import math
import os
import sqlite3
from collections import defaultdict
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from statistics import median
from typing import NamedTuple

from litefs_tools.harness import commands, report
from litefs_tools.harness.databases import ROWS
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.nodes import Node
from litefs_tools.harness.processes import Process, free_port, scratch
from litefs_tools.harness.programs import compiled

from . import directories
from .clients import CHOSEN, Site
from .cpu import site_of
from .options import Options
from .runtimes import DRIVERS, Command
from .speed import ratio

# A page of 4 KiB has 19 rows. `hits` begins with two bytes, so that a commit changes one page.
ROWS_IN_MB = 4_630
FILL = """pragma journal_mode = off; pragma synchronous = off;
create table notes(id integer primary key, hits integer not null, body text not null);
{rows} insert into notes select i, 1000, hex(randomblob(100)) from c; pragma journal_mode = wal"""
STATEMENTS = [
    "select body from notes where id = ?",
    "update notes set hits = hits + 1 where id = ?",
    "pragma busy_timeout = 5000",
    "pragma synchronous = normal",
]
OUTPUTS = {"file": "a file", "tcp": "a TCP socket", "unix": "a Unix socket"}
WRITE_LENGTHS = [100, 1000]


class Workload(NamedTuple):
    title: str
    # A turn's count of operations is a multiple of this.
    step: int
    warm_count: int
    turns_in_round: int
    # A turn takes about this share of `-s`.
    turn_share: float


WORKLOADS = {
    "select": Workload("a SELECT", 10, 4000, 10, 1 / 100),
    # SQLite runs a checkpoint after 1,000 pages, and each turn must have its share of those.
    "commit": Workload("a commit", 1000, 1000, 3, 1 / 20),
}


@dataclass(frozen=True)
class Place:
    title: str
    path: Path
    # The words before a program, which give it the library.
    runner: Sequence[str] = ()
    site: Site | None = None


class Database(NamedTuple):
    megabytes: int

    @property
    def name(self) -> str:
        return f"{self.megabytes}.db"

    @property
    def row_count(self) -> int:
        return self.megabytes * ROWS_IN_MB

    @property
    def title(self) -> str:
        gigabytes, rest = divmod(self.megabytes, 1000)
        return f"{self.megabytes} MB" if rest else f"{gigabytes} GB"


def run(options: Options) -> None:
    chosen = {it.title: it.install() for name, it in DRIVERS.items() if name in options.rows}
    with ExitStack() as stack:
        plain = Place("plain", stack.enter_context(scratch()))
        primaries, replicas = [], []
        for name in options.mounts:
            program, _, mode = name.partition("-")
            litefs = directories.binary(program, options.litefs, options.other)
            settings = {**CHOSEN, **directories.MODES.get(mode, {})}
            site = stack.enter_context(site_of(litefs, settings=settings))
            primaries.append(place(site, site.primary, program))
            replicas.append(place(site, site.in_order[1], program))
        if "write" in options.rows:
            write_table(primaries, options)
        if not chosen:
            return
        databases = [Database(megabytes) for megabytes in options.driver_sizes_mb]
        for database in databases:
            create(database, plain, primaries)
        places = {"select": [plain, *primaries, *replicas], "commit": [plain, *primaries]}
        for workload in WORKLOADS:
            if workload in options.driver_workloads:
                rate_table(workload, chosen, databases, places[workload], options)


def place(site: Site, node: Node, program: str) -> Place:
    title = directories.titled("primary" if node is site.primary else "replica", program, node)
    return Place(title, node.mount, directories.runner_of(node), site)


def create(database: Database, plain: Place, primaries: list[Place]) -> None:
    """Builds a database in the plain directory, and imports it."""
    source = plain.path / database.name
    with closing(sqlite3.connect(source, isolation_level=None)) as db:
        db.executescript(FILL.format(rows=ROWS.format(database.row_count)))
    for site in (primary.site for primary in primaries if primary.site):
        commands.output(site.primary.attempt("import", "--name", database.name, source))
        site.catch_up(database.name)
    os.sync()


def load_into_cache(path: Path) -> None:
    """Each row repeats this, because a kernel may drop idle pages although it has free memory."""
    with path.open("rb") as file, open(os.devnull, "wb") as null:
        while os.sendfile(null.fileno(), file.fileno(), None, 1 << 30):
            pass


def rate_table(
    workload: str,
    chosen: dict[str, Command],
    databases: list[Database],
    places: list[Place],
    options: Options,
) -> None:
    title = WORKLOADS[workload].title
    columns = ["plain, a second", *(place.title for place in places[1:])]
    report.table(f"Rate of {title}, as a ratio to a plain directory", title, *columns)
    for database, (driver, command) in product(databases, chosen.items()):
        label = f"{driver}, {database.title}"
        try:
            base, *others = rates(workload, command, database, places, options)
        except Failure as failure:
            report.failed(label, failure)
            continue
        cells = (ratio(other, base) for other in others)
        report.row(label, report.number(median(base.values())), *cells)


def rates(
    workload: str, command: Command, database: Database, places: list[Place], options: Options
) -> list[dict[int, float]]:
    """Returns each place's rate in each turn."""
    shape = WORKLOADS[workload]
    with ExitStack() as stack:
        logs, programs = stack.enter_context(scratch()), []
        for index, place in enumerate(places):
            load_into_cache(place.path / database.name)
            words = [*command, place.path / database.name, database.row_count, *STATEMENTS]
            process = Process([*place.runner, *words], logs / str(index))
            programs.append(stack.enter_context(process))

        def turn(index: int, count: int) -> float:
            programs[index].write_line(f"{workload} {count}")
            rate = count / float(programs[index].read_line())
            # Otherwise this turn's replication would slow the next turn.
            if workload == "commit" and (site := places[index].site):
                site.catch_up(database.name)
            return rate

        indexes = range(len(places))
        warm_rates = [turn(index, shape.warm_count) for index in indexes]
        seconds = options.seconds * shape.turn_share
        counts = [math.ceil(rate * seconds / shape.step) * shape.step for rate in warm_rates]
        found: list[dict[int, float]] = [{} for _ in places]
        for number, offset in product(range(options.rounds * shape.turns_in_round), indexes):
            index = (number + offset) % len(places)
            found[index][number] = turn(index, counts[index])
        return found


def write_times(primary: Place, output: str, length: int, seconds: float) -> list[float]:
    """Returns the nanoseconds of a write with the library, and without it."""
    with scratch() as top:
        words = [primary.path / "app.db", top, free_port(), output, length, seconds]
        printed = commands.run(*primary.runner, compiled("write-cost", "-lsqlite3"), *words)
    return [float(word) for word in printed.split()]


def write_table(primaries: list[Place], options: Options) -> None:
    columns = ["without, ns", *(primary.title for primary in primaries)]
    report.table("Time of a write with the library, as a ratio to one without", "a write", *columns)
    for (output, title), length in product(OUTPUTS.items(), WRITE_LENGTHS):
        loaded: dict[Place, dict[int, float]] = defaultdict(dict)
        bare: dict[Place, dict[int, float]] = defaultdict(dict)
        for number, primary in product(range(options.rounds), primaries):
            times = write_times(primary, output, length, options.seconds / 10)
            loaded[primary][number], bare[primary][number] = times
        base = median(ns for rounds in bare.values() for ns in rounds.values())
        cells = (ratio(loaded[primary], bare[primary]) for primary in primaries)
        report.row(f"{length:,} bytes to {title}", report.number(base), *cells)
