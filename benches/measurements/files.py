"""Replicated files: reads, many small files, and large ones."""

import http.client
import os
import shlex
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from statistics import median, quantiles

from litefs_tools.harness import report
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.nodes import WITHOUT_PASSTHROUGH, Cluster, Node, Settings
from litefs_tools.harness.processes import free_ports, scratch, seconds
from litefs_tools.harness.programs import output
from litefs_tools.harness.report import number
from litefs_tools.harness.waiting import LONG_PATIENCE, SHORT_PAUSE, wait_for

from . import directories
from .capped import MEMORY_MB, by_role, capped, catch_up, peak_mb
from .options import Options
from .regions import NOTES, THREE, good
from .sites import Site, running

PICTURE_COUNT = 5
SECTION: Settings = {"files": {"paths": ["up/**"]}}
TABLE = ".litefs-files/files.db"
MANY = 100_000


def write_large(path: Path, mib: int) -> None:
    path.parent.mkdir(exist_ok=True)
    with path.open("wb") as file:
        for _ in range(mib):
            file.write(os.urandom(1 << 20))


def used_bytes(path: Path) -> int:
    return int(output("du", "-sB1", path).split()[0])


def ratio(options: Options, read: Callable[[str], object], where: str = "mount") -> str:
    """Divides the rate in a directory by that in a plain directory, in turns."""

    def rate(where: str) -> float:
        count, began = 0, time.perf_counter()
        while (took := time.perf_counter() - began) < options.seconds / 10:
            read(where)
            count += 1
        return count / took

    return f"{median(rate(where) / rate('plain') for _ in range(10 * options.rounds)):.2f}"


def reads_of(options: Options, top: Path, port: int, size: int) -> list[str]:
    for where in ("mount", "floor", "plain"):
        (top / where / str(size)).write_bytes(os.urandom(size))
    with closing(http.client.HTTPConnection("127.0.0.1", port)) as client, ExitStack() as stack:
        held = {
            where: stack.enter_context((top / where / str(size)).open("rb")).fileno()
            for where in ("mount", "plain")
        }

        def get(where: str) -> None:
            client.request("GET", f"/{where}/{size}")
            if len(client.getresponse().read()) != size:
                raise Failure("the program has not sent the file")

        def read(where: str) -> bytes:
            with (top / where / str(size)).open("rb", buffering=0) as file:
                return os.read(file.fileno(), size)

        return [
            ratio(options, lambda where: os.pread(held[where], size, 0)),
            ratio(options, read),
            ratio(options, read, "floor"),
            ratio(options, get),
        ]


def reads(options: Options) -> None:
    columns = ["read", "open, read, close", "the same in a minimal FUSE daemon"]
    report.table("Share of a plain directory's rate", "", *columns, "through the proxy")
    ways = [("", {}), (", no passthrough", WITHOUT_PASSTHROUGH)]
    for (name, more), floor in zip(ways, directories.FLOORS, strict=True):
        port, target = free_ports(2)
        with scratch() as top, directories.opened(floor, options.litefs, None) as least:
            (top / "floor").symlink_to(least.path)
            server = [sys.executable, "-m", "http.server", "-b", "127.0.0.1", "-d", str(top)]
            settings = {
                **SECTION,
                **more,
                "proxy": {"addr": f"127.0.0.1:{port}", "target": f"127.0.0.1:{target}", "db": "**"},
                "exec": shlex.join([*server, str(target)]),
            }
            with Cluster(options.litefs, top, 1, settings) as cluster:
                for directory in (cluster.primary.mount / "up", top / "plain"):
                    directory.mkdir()
                (top / "mount").symlink_to(cluster.primary.mount / "up")
                for size in (10_000, 500_000, 20_000_000):
                    report.row(f"{size // 1000:,} KB{name}", *reads_of(options, top, port, size))


def start_seconds(node: Node) -> float:
    node.stop()
    node.start()
    return seconds(lambda: wait_for("the start", node.is_ready, LONG_PATIENCE, pause=SHORT_PAUSE))


def many(options: Options) -> None:
    report.table(f"{MANY:,} files of 10 KB, with one replica", "", "figure")
    with scratch() as top, Cluster(options.litefs, top, 1, SECTION) as cluster:
        primary, replica = cluster.primary, cluster.add_replica()
        catch_up(cluster, TABLE)
        before, closes = [start_seconds(node) for node in (replica, primary)], []
        for no in range(MANY):
            (directory := primary.mount / f"up/{no // 1000}").mkdir(parents=True, exist_ok=True)
            with (directory / str(no)).open("wb", buffering=0) as file:
                file.write(os.urandom(10_000))
                closes.append(1000 * seconds(file.close))
        catch_up(cluster, TABLE)
        wait_for(
            "the last file",
            (replica.mount / f"up/{(MANY - 1) // 1000}/{MANY - 1}").exists,
            LONG_PATIENCE,
            pause=SHORT_PAUSE,
        )
        slow = quantiles(closes, n=100)[98]
        report.row("a close, ms: median; 99 %", f"{number(median(closes))}; {number(slow)}")
        for name, node, empty in zip(
            ("replica", "primary"), (replica, primary), before, strict=True
        ):
            full = start_seconds(node)
            report.row(f"a clean start of the {name}, s: empty; full", f"{empty:.2f}; {full:.2f}")


def scribe_mb(node: Node) -> float:
    tasks = Path(f"/proc/{node.process.child.pid}/task")
    pids = [pid for file in tasks.glob("*/children") for pid in file.read_text().split()]
    texts = [Path(f"/proc/{pid}/status").read_text() for pid in pids]
    return sum(int(text.partition("RssAnon:")[2].split()[0]) for text in texts) * 1024 / 1e6


def large(options: Options) -> None:
    mib = options.file_mib
    report.table(f"{mib} MiB, `gated`, on machines of {MEMORY_MB} MB", "", "primary; replica")
    # The smaller the volume, the less of it the log takes.
    with capped(options, {**SECTION, "durability": "gated"}, 3, 3 * mib) as cluster:

        def are_placed() -> bool:
            return all((node.mount / "up/large").exists() for node in cluster.nodes)

        took = seconds(lambda: write_large(cluster.primary.mount / "up/large", mib))
        took += seconds(lambda: wait_for("the file", are_placed, LONG_PATIENCE, pause=0.1))
        report.row("seconds until all nodes have it", number(took))
        report.row("the daemon's peak memory, MB", by_role(cluster, peak_mb))
        report.row("its child processes, MB", by_role(cluster, scribe_mb))
        share = by_role(cluster, lambda node: used_bytes(node.home / "data") / (mib << 20))
        report.row(f"disk used ÷ file size, on a volume of {3 * mib} MB", share)


def gets_beside(site: Site, work: Callable[[], object]) -> dict[str, list[float]]:
    """Returns the times of GETs in each region, while `work` runs."""
    with ThreadPoolExecutor(len(site.regions) + 1) as pool:
        working = pool.submit(work)

        def get(user: str) -> list[float]:
            times = []
            while not working.done():
                times.append(good(site.ask(user, "/notes")).seconds)
                time.sleep(0.05)
            return times

        times = dict(zip(site.regions, pool.map(get, site.regions), strict=True))
        working.result()
        return times


def far(options: Options) -> None:
    report.table("In iad, fra and sin, with `gated`", "", "figure")
    with scratch() as store:
        settings = {**SECTION, "backup": {"url": f"file://{store}"}}
        with running(options, THREE, replace(NOTES, durability="gated", more=settings)) as site:

            def upload(name: str, mib: int) -> None:
                write_large(site.mount(site.home) / "up" / name, mib)
                for region in site.regions:
                    wait_for(
                        f"{name} in {region}",
                        (site.mount(region) / "up" / name).exists,
                        LONG_PATIENCE,
                        pause=0.1,
                    )
                site.command(site.home, "backup", "now").check_returncode()

            def bytes_so_far() -> list[int]:
                sent = int(site.network.tell("sent", site.home, "sin"))
                return [sent, used_bytes(store)]

            trip = site.distance.majority(site.home)
            for user, times in gets_beside(site, lambda: upload("1", options.file_mib)).items():
                slow = quantiles(times, n=100)[98]
                name = f"99 % of the GETs in {user} beside {options.file_mib} MiB, ms; round trips"
                report.row(name, f"{number(1000 * slow)}; {slow / trip:.1f}")
            upload("2", options.file_mib)
            # So much growth makes a new snapshot due, which is no cost of the picture.
            sizes = [0]

            def is_backup_quiet() -> bool:
                sizes.append(used_bytes(store))
                return sizes[-5:] == sizes[-1:] * 5

            wait_for("the backup to rest", is_backup_quiet, LONG_PATIENCE, pause=2)
            marks = [bytes_so_far()]
            for no in range(PICTURE_COUNT):
                upload(f"picture{no}", 1)
                marks.append(bytes_so_far())
            for to, sums in zip(("sin", "the backup"), zip(*marks, strict=True), strict=True):
                each = (f"{(new - old) / 2**20:.2f}" for old, new in pairwise(sums))
                report.row(f"pictures of 1 MiB beside two such files: MiB to {to}", ", ".join(each))


ROWS = {"reads": reads, "many": many, "large": large, "far": far}


def run(options: Options) -> None:
    for name in (name for name in options.rows if name in ROWS):
        try:
            ROWS[name](options)
        except (Failure, OSError) as failure:
            report.failed(name, Failure(failure))
