"""Checks replicated files on three nodes with ext4 volumes, in control groups of 256 MB.

It needs root. The last line is "N passed, N failed, N skipped".
"""

import argparse
import errno
import os
import sqlite3
import sys
import threading
import time
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from datetime import UTC, datetime
from pathlib import Path

from litefs_tools.harness.checks import Outcomes, exit_on_sigterm, skip_all
from litefs_tools.harness.commands import run
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.machines import Machine
from litefs_tools.harness.nodes import HTTP, Cluster, Node, Settings
from litefs_tools.harness.paths import TOP
from litefs_tools.harness.processes import scratch
from litefs_tools.harness.waiting import LONG_PATIENCE, SHORT_PAUSE, wait_for

NOTES = TOP / "benches/notes.py"
MB = 10**6


def notes(node: Node) -> Settings:
    return node.proxied(sys.executable, NOTES, node.mount / "app.db", node.program_port, node.name)


class Site:
    """Three voters with a backup, and a web program behind each proxy."""

    def __init__(self, stack: ExitStack, litefs: Path, volume_mb: int) -> None:
        top, self.volume_mb = stack.enter_context(scratch()), volume_mb
        settings = {
            "durability": "gated",
            "write-forwarding": "sqlite",
            "files": {"paths": ["up/**"]},
            "backup": {"url": f"file://{top}/backup"},
        }
        cluster = Cluster(litefs, top, 3, settings, machine=Machine(256, volume_mb), own=notes)
        self.nodes = stack.enter_context(cluster).nodes
        self.proxies = [f"127.0.0.1:{it.proxy_port}" for it in self.nodes]
        wait_for(
            "files",
            lambda: all("files are replic" in it.process.logged() for it in self.nodes),
            LONG_PATIENCE,
            pause=SHORT_PAUSE,
        )
        self.primary, self.replica = cluster.find_primary(), cluster.replicas()[0]
        with closing(sqlite3.connect(self.primary.mount / "app.db")) as db:
            db.execute("PRAGMA journal_mode=wal")
            db.execute("CREATE TABLE notes(id INTEGER PRIMARY KEY, body)")
        self.up = self.primary.mount / "up"
        self.up.mkdir()
        for node in self.nodes:
            node.catch_up(self.primary, "app.db")

    def litefs(self, *words: str) -> str:
        return run(self.primary.litefs, *words, "--url", self.primary.url, timeout=None)

    def is_healthy(self) -> bool:
        if "healthy" not in (status := self.litefs("status")).splitlines()[0]:
            raise Failure(status)
        return True

    def fill(self, node: Node) -> dict[str, int]:
        """Uploads until a file is refused. Returns the checksums of the others."""
        sums: dict[str, int] = {}
        while True:
            name, data = os.urandom(6).hex(), os.urandom(2 * MB)
            try:
                (node.mount / "up" / name).write_bytes(data)
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise
                print(f"{node.name} refuses an upload after {2 * len(sums)} MB", flush=True)
                return sums
            sums[name] = zlib.crc32(data)

    def expect(self, sums: dict[str, int]) -> None:
        dirs = [it.mount / "up" for it in self.nodes]
        names = set(sums)
        wait_for(
            "the files",
            lambda: all({f.name for f in it.iterdir()} == names for it in dirs),
            LONG_PATIENCE,
            pause=0.2,
        )
        for path in (it / name for it in dirs for name in sums):
            if zlib.crc32(path.read_bytes()) != sums[path.name]:
                raise Failure(f"{path} has other bytes")

    def remove_all(self) -> None:
        for path in self.up.iterdir():
            path.unlink()
        self.expect({})

        def is_free(node: Node) -> bool:
            return node.ask("/v1/cluster").get("room", {}).get("tableBytes", 9 * MB) < 4 * MB

        wait_for(
            "the room to come back", lambda: all(map(is_free, self.nodes)), LONG_PATIENCE, pause=0.5
        )

    @contextmanager
    def visited(self) -> Iterator[None]:
        """Fails unless each node serves pages and small writes meanwhile."""
        is_over = threading.Event()
        times: list[float] = []
        errors: list[OSError] = []

        def visit() -> None:
            while not is_over.wait(0.2):
                for proxy, body in ((it, body) for it in self.proxies for body in (None, b"x")):
                    began = time.monotonic()
                    try:
                        HTTP.open(f"http://{proxy}/notes", body, timeout=30).close()
                    except OSError as error:
                        errors.append(error)
                    times.append(time.monotonic() - began)

        visitor = threading.Thread(target=visit)
        visitor.start()
        try:
            yield
        finally:
            is_over.set()
            visitor.join()
        print(f"{len(errors)} of {len(times)} requests failed; the longest took {max(times):.1f} s")
        if errors:
            raise Failure(f"a request failed: {errors[0]}")


def volumes(site: Site) -> None:
    """Fills the volumes twice, restores the first files over the second, and fills them again."""
    with site.visited():
        first = site.fill(site.primary)
        site.expect(first)
        site.litefs("backup", "now")
        time.sleep(1)  # the store's clock corrects the times of commits
        moment = datetime.now(UTC).isoformat()
        time.sleep(1)
        site.remove_all()
        site.expect(site.fill(site.primary))
    began = time.monotonic()
    site.litefs("restore", "--all", "--timestamp", moment, "--into-cluster")
    print(f"the restore took {time.monotonic() - began:.0f} s")
    with site.visited():
        site.expect(first)
        wait_for("health", site.is_healthy, 300, pause=1, despite=Failure)
        site.remove_all()
        last = site.fill(site.replica)
        site.expect(last)
    if 2 * min(len(first), len(last)) < site.volume_mb / 4:
        raise Failure("the uploads got less than a quarter of the volume")


def resumable(site: Site) -> None:
    """Compares a replica's writes for a file in pieces of 1 MB with those for it in one piece."""
    size_mb = site.volume_mb // 5
    counters, copy = Path(f"/proc/{site.replica.process.child.pid}/io"), site.replica.mount / "up/a"

    def written(piece_mb: int) -> int:
        before = int(counters.read_text().split()[3])
        for _ in range(size_mb // piece_mb):
            with (site.up / "a").open("ab") as file:
                file.writelines(os.urandom(MB) for _ in range(piece_mb))
            wait_for(
                "it",
                lambda: copy.exists() and copy.stat().st_size == length(),
                LONG_PATIENCE,
                pause=SHORT_PAUSE,
            )
        count = int(counters.read_text().split()[3]) - before
        site.expect({"a": zlib.crc32((site.up / "a").read_bytes())})
        site.remove_all()
        return count // MB

    def length() -> int:
        return (site.up / "a").stat().st_size

    whole, pieces = written(size_mb), written(1)
    print(f"for {size_mb} MB a replica writes {whole} MB in one piece, and {pieces} MB in pieces")
    if pieces > 2 * whole:
        raise Failure("the pieces cost more than twice as much")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("litefs", type=Path)
    parser.add_argument("--volume-mb", type=int, default=1000)
    args, checks, outcomes = parser.parse_args(), (volumes, resumable), Outcomes()
    if os.getuid() != 0:
        return skip_all("volumes need root", len(checks))
    exit_on_sigterm()
    for check in checks:
        with outcomes.check(check.__name__), ExitStack() as stack:
            site = Site(stack, args.litefs, args.volume_mb)
            try:
                check(site)
            except (Failure, OSError):
                for node in site.nodes:
                    lines = node.process.logged().splitlines()
                    print(node.name, *[it for it in lines if "INFO" not in it][-10:], sep="\n")
                raise
    return outcomes.finish()
