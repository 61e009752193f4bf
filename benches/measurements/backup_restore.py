"""Restores one backup with litefs and with Litestream, and measures the upload that made it.

The programs take turns, and read the same files from the page cache. Each output must equal the
database in the mount.
"""

import json
import os
import random
import shutil
import sqlite3
import subprocess
import time
from collections import defaultdict
from contextlib import closing
from pathlib import Path
from statistics import median
from typing import NamedTuple

from litefs_tools.harness import report, stores
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.nodes import Node
from litefs_tools.harness.paths import LITESTREAM
from litefs_tools.harness.processes import Process, scratch, seconds
from litefs_tools.harness.programs import need, output
from litefs_tools.harness.report import number

from .backup_nodes import command, sampled, urls
from .options import Options

DB = "app.db"
MEMORY = "32MiB"
MOST_ROUNDS = 3
UPLOAD_COUNT = 300
ROWS_PER_UPLOAD = 20
# Repeated keys and random values: LZ4 halves a page of these.
DOCUMENT = """json_object(
    'order', lower(hex(randomblob(16))), 'customer', lower(hex(randomblob(16))),
    'email', lower(hex(randomblob(6))) || '@example.com', 'cents', abs(random() % 100000),
    'status', iif(random() % 3, 'delivered', 'waiting for the payment'),
    'address', abs(random() % 900) || ' Station Road, ' || hex(randomblob(4)),
    'note', 'Please leave the parcel with a neighbour if nobody is at home.',
    'tracking', 'https://example.com/parcels/' || hex(randomblob(24)))"""
FILL = f"""with recursive n(i) as (select 1 union all select i + 1 from n where i < 10000)
    insert into orders(created, document) select datetime(), {DOCUMENT} from n"""


class Upload(NamedTuple):
    seconds: float
    stored_len: int
    anonymous_mb: float


class Restore(NamedTuple):
    seconds: float
    resident_mb: float


def run(options: Options, s3: stores.S3) -> None:
    uploads: dict[str, Upload] = {}
    with scratch() as top:
        node, expected = Node(need(options.litefs), top / "node"), top / "expected.db"
        try:
            row_count = fill(node, options.restore_mib * 2**20)
            report.table(
                f"Restore of {options.restore_mib:,} MiB and {UPLOAD_COUNT} later uploads,"
                f" beside Litestream {output(need(LITESTREAM), 'version')}",
                *("from", "litefs, s", "peak MB of litefs"),
                *("Litestream, s", "peak MB of Litestream", "times as fast", "outputs"),
            )
            for store, url in urls(top, s3).items():
                empty_log(node)
                uploads[store] = back_up(node, url, row_count, expected)
                report.row(store, *compare(options, url, expected))
            db_len = expected.stat().st_size
        finally:
            node.remove()
    title = f"First upload of that database, with `memory: {MEMORY}`"
    report.table(title, "to", "seconds", "compressed to", "peak anonymous MB of the node")
    for store, upload in uploads.items():
        share = f"{upload.stored_len / db_len:.2f}"
        report.row(store, number(upload.seconds), share, f"**{number(upload.anonymous_mb)}**")


def fill(node: Node, db_len: int) -> int:
    """Makes the database while the backup is off. Returns the number of rows."""
    node.configure_static(node)
    node.start()
    node.process.wait_for("the node", node.is_primary)
    with closing(sqlite3.connect(node.mount / DB, isolation_level=None)) as db:
        db.executescript(
            "pragma page_size=4096; pragma journal_mode=wal; pragma synchronous=normal;"
            "create table orders(id integer primary key, created text, document text)"
        )
        while db.execute("pragma page_count").fetchone()[0] * 4096 < db_len:
            db.execute(FILL)
        row_count: int = db.execute("select max(id) from orders").fetchone()[0]
    node.stop()
    return row_count


def empty_log(node: Node) -> None:
    """Lets the log expire. A new backup then begins with a snapshot, not with the log's commits."""
    node.configure_static(node, {"data": {"retention": "1s"}})
    node.start()
    node.process.wait_for("the node", node.is_primary)
    time.sleep(3)
    node.stop()


def back_up(node: Node, url: str, row_count: int, expected: Path) -> Upload:
    """Uploads the database and later changes. Copies the last state to `expected`."""
    node.configure_static(node, {"memory": MEMORY, "backup": {"url": url}})
    start = time.perf_counter()
    node.start()
    with sampled(lambda: node.process.memory_mb("RssAnon"), 0.005) as anonymous_mb:
        node.process.wait_for("the node", node.is_primary)
        command(node, "now")
    elapsed = time.perf_counter() - start
    plan = output(node.litefs, "restore", "--from", url, "--db", DB, "--dry-run", "--json")
    stored_len = sum(file["bytes"] for file in json.loads(plan)["files"])
    with closing(sqlite3.connect(node.mount / DB)) as db:
        for _ in range(UPLOAD_COUNT):
            ids = [(random.randint(1, row_count),) for _ in range(ROWS_PER_UPLOAD)]
            with db:
                db.executemany(f"update orders set document = {DOCUMENT} where id = ?", ids)
            command(node, "now")
    shutil.copyfile(node.mount / DB, expected)
    node.stop()
    return Upload(elapsed, stored_len, max(anonymous_mb))


def compare(options: Options, url: str, expected: Path) -> list[str]:
    """Returns the cells of one store: median times, and the greatest memory."""
    file = expected.with_name("restored.db")
    commands: dict[str, list[object]] = {
        "litefs": [options.litefs, "restore", "--from", url, "--db", DB, "-o", file],
        "Litestream": [LITESTREAM, "restore", "-o", file, stores.litestream_url(url, DB)],
    }
    results: dict[str, list[Restore]] = defaultdict(list)
    verdict = "equal"
    for round_index in range(min(options.rounds, MOST_ROUNDS)):
        for name in list(commands)[:: -1 if round_index % 2 else 1]:
            results[name].append(restore(commands[name], file.with_suffix(".log")))
            if subprocess.run(["cmp", "--quiet", file, expected]).returncode:
                verdict = "**differ**"
                report.failed(name, Failure(f"the restore from {url} differs from the database"))
            file.unlink()
    times = {name: median(result.seconds for result in results[name]) for name in commands}
    peaks = {name: max(result.resident_mb for result in results[name]) for name in commands}
    cells = [number(figures[name]) for name in commands for figures in (times, peaks)]
    return [*cells, f"**{times['Litestream'] / times['litefs']:.1f}**", verdict]


def restore(words: list[object], log: Path) -> Restore:
    """Samples `VmHWM`, because the peak that `wait4` reports includes this process's memory."""
    os.sync()
    with (
        Process(words, log, daemon_dir=log.parent) as process,
        sampled(lambda: process.memory_mb("VmHWM"), 0.01) as resident_mb,
    ):
        elapsed = seconds(process.child.wait)
    if process.child.returncode:
        raise process.failure(f"ran {words[0]}, which ended with code {process.child.returncode}")
    return Restore(elapsed, max(resident_mb))
