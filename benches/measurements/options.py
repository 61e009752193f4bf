"""The command line."""

import argparse
from dataclasses import dataclass
from pathlib import Path

from litefs_tools.harness.errors import Failure
from litefs_tools.harness.paths import TARGET

from . import directories, runtimes, sqlbench, systems

TABLES = ["speed", "account", "peers", "failover", "start", "growth", "small", "capped", "volume"]
TABLES += ["hour", "requests", "regions", "gated", "deploys", "backups", "cost", "files", "cpu"]
TABLES += ["site", "voters", "sleep", "visitors", "locality", "watching", "forwarding", "drivers"]
# The rows of `regions`, and the layouts in which each is measured.
ROWS = {
    "kill": ["three", "six"],
    "cut": ["three"],
    "handoff": ["six"],
    "forward": ["three"],
    "redirect": ["three"],
    "bytes": ["three"],
    "idle": ["three", "six"],
    "layouts": ["three", "six", "near"],
    "chat": ["chat"],
}
BACKUP_ROWS = ["restore", "writer", "requests"]
FILE_ROWS = ["reads", "many", "large", "far"]
CPU_ROWS = ["writes", "sixteenth", "sizes", "proxy", "tenants", "stalled", "sockets"]
LINKS = ["clean", "lossy", "narrow"]
OWN_ROWS = {"backups": BACKUP_ROWS, "files": FILE_ROWS, "cpu": CPU_ROWS, "visitors": LINKS}
OWN_ROWS["gated"] = ["far", "loopback", "servers"]
OWN_ROWS["drivers"] = [*runtimes.DRIVERS, "write"]
DRIVER_WORKLOADS = ["select", "commit"]
MOUNTS = ["litefs", "litefs-off", "other", "other-off"]
USAGE = """\
Prints tables of figures. `make bench` builds and installs what they need, and runs `all --write`:
that measures the tables of benchmarks.md and benchmark-details.md in docs/, and no others.

parts (default: speed):
  speed         SQLite in a mount, as a ratio to a plain directory
  account       where the time of a commit with synchronous=FULL goes
  peers         commits of three nodes, beside SQLite, Litestream, hiqlite and dqlite
  failover      how long writes pause in ten kills and ten handoffs a round; needs root
  start         how soon an empty node responds, beside a database of 1 GiB; needs root
  growth        size, number of databases, number of replicas, and memory
  small         the cost of an idle node, and of idle databases
  capped        memory in control groups of 256 MB: large transactions, and a copy; needs root
  volume        20 minutes of updates and five kills, on volumes of 1 GB; needs root
  hour          memory after an hour of small commits; needs root
  requests      FUSE requests for each operation; this also runs in scripts/vm
  regions       failover, round trips and bytes with real distances between the nodes; needs root
  gated         many writers through the proxy, with async, gated and quorum; needs root
  site          a Django site in three containers, with the files of `litefs init`; needs root
  voters        writes, kills and cuts with the settings of `litefs init`; needs root
  sleep         the first write after a sleep; needs root
  visitors      how long far visitors wait, also on lossy and narrow links; needs root
  locality      the far views of small sites that need no trip to the primary; needs root
  watching      what it costs that a node watches the writes of its programs; needs root
  forwarding    queries and writes of a Node program, with both kinds of forwarding; needs root
  drivers       queries and commits in five languages, and what the library adds to a write
  deploys       writes lost or refused while all machines are replaced, across regions; needs root
  backups       restores and requests to S3 beside Litestream, and a writer's rate with a backup
  cost          `litefs cost` beside the bytes and requests that are counted outside; needs root
  files         replicated files: reads, many small ones, large ones; needs root
  cpu           what a request costs a small machine, beside a floor and nginx; needs root
  all           all of the above
  instructions  compares the instruction counts of the debug build with a baseline
  training      the workload of `scripts/dist --trained`; prints no table

BENCH_DIR says on which disk (default: TMPDIR or /tmp)."""
CONTENDERS = f"""\
contenders of speed, account and requests:
  plain, litefs, litefs-off (without passthrough), litefs-preload and
  litefs-blocking (sqlite-preload and sqlite), other, other-off, floor-passthrough and
  floor-writeback (benches/fuse_floor.c; add -spin for one that never sleeps, -locks for one that
  serves locks, or -watch for one that sees each write to a WAL),
  and NAME=DIR for a directory that is already there
contenders of peers:
  {", ".join(systems.SYSTEMS)}
rows of regions:
  {", ".join(ROWS)}
  kill, idle and layouts run in several layouts; kill:three, kill:six or layouts:near names one
rows of backups:
  restore (at most 3 rounds), writer (-n and -s), requests (--seconds, the greatest --databases)
rows of files:
  {", ".join(FILE_ROWS)}
rows of visitors:
  {", ".join(LINKS)}; each request is made ten times in a round
rows of gated:
  {", ".join(OWN_ROWS["gated"])}
rows of drivers:
  {", ".join(OWN_ROWS["drivers"])}
  -w takes {" and ".join(DRIVER_WORKLOADS)}, -c takes {", ".join(MOUNTS)},
  and --sizes is 1,1000 unless given
rows of cpu:
  {", ".join(CPU_ROWS)}"""


@dataclass(frozen=True)
class Options:
    parts: list[str]
    rounds: int
    seconds: float
    litefs: Path
    other: Path | None
    is_awake: bool
    writes_page: bool
    is_trained: bool
    # Of `speed`, `account` and `requests`.
    workloads: list[str]
    directories: list[str]
    replica: bool
    # Of `drivers`.
    mounts: list[str]
    driver_workloads: list[str]
    driver_sizes_mb: list[int]
    # Of `peers`.
    loads: list[systems.Load]
    systems: list[str]
    # Of `growth`.
    sizes_mb: list[int]
    database_counts: list[int]
    replica_counts: list[int]
    # Of `backups`.
    restore_mib: int
    # Of `backups` and `cost`.
    counted_seconds: float
    # Of `files`.
    file_mib: int
    # Of `regions`, `backups`, `files`, `visitors`, `drivers` and `cpu`.
    rows: list[str]
    # Of `regions`.
    ttl: str | None
    logs: Path | None
    is_verbose: bool
    # Of `instructions`.
    update: bool

    def test_tool(self, name: str, package: str) -> Path:
        """Finds a program of litefs/testing: beside litefs, or else in any build."""
        for place in (self.litefs.parent, TARGET / "measure", TARGET / "debug"):
            if (place / name).exists():
                return place / name
        raise Failure(f"{name} is missing; run: cargo build --profile measure -p {package}")


def words(text: str) -> list[str]:
    return [word for word in text.split(",") if word]


def steps(text: str) -> list[int]:
    return sorted({int(word) for word in words(text)} - {0})


def loads(text: str) -> list[systems.Load]:
    pairs = (word.split("x") for word in words(text))
    return [systems.Load(int(rows), int(connections)) for rows, connections in pairs]


def parser() -> argparse.ArgumentParser:
    made = argparse.ArgumentParser(
        prog="scripts/bench",
        description=USAGE,
        epilog=CONTENDERS,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = made.add_argument
    add("parts", nargs="*", metavar="PART")
    add("-n", type=int, default=3, metavar="ROUNDS", help="of all but growth and requests (3)")
    add("-s", type=float, default=2, metavar="SECONDS", help="of each run (2)")
    add("-w", type=words, metavar="WORKLOAD,...", help="see sqlbench.c")
    add("-c", type=words, default=[], metavar="CONTENDER,...", help="only these; see below")
    add("--litefs", type=Path, default=TARGET / "measure/litefs", metavar="PROGRAM")
    add("--other", type=Path, metavar="PROGRAM", help="adds another version: scripts/other-version")
    add("--write", action="store_true", help="fills the tables of benchmarks.md")
    add("--trained", action="store_true", help="has --write say that the binary is trained")
    add("--floor", action="store_true", help="adds the least that a FUSE daemon can do")
    add("--awake", action="store_true", help="keeps idle cores from sleeping; steadier figures")
    add("--replica", action="store_true", help="speed: each primary has a replica; adds the lag")
    add("--loads", type=loads, default="1x1,1x8,1x64", help="peers: ROWSxCONNECTIONS,...")
    add("--sizes", type=steps, help="growth, capped, drivers: MB,...; or 0")
    add("--databases", type=steps, default="1,10,100,1000", help="growth, small: COUNT,...; or 0")
    add("--replicas", type=steps, default="1,2,5,10,20", help="growth: COUNT,...; 0 for none")
    add("--rows", type=words, metavar="ROW,...", help="only these; see below")
    add("--file-size", type=int, default=1024, metavar="MIB", help="files: of large, far (1024)")
    add("--restore-size", type=int, default=1024, metavar="MIB", help="backups: of restore (1024)")
    add("--seconds", type=float, default=300, help="backups, cost: how long they count (300)")
    add("--ttl", metavar="DURATION", help="regions, deploys: sets lease.ttl")
    add("--logs", type=Path, metavar="DIR", help="regions, deploys: keeps the nodes' logs there")
    add("-v", action="store_true", help="regions, deploys: prints each step")
    add("--update", action="store_true", help="instructions: writes the baseline")
    return made


def parse() -> Options:
    command = parser()
    args = command.parse_intermixed_args()
    parts = TABLES if args.parts == ["all"] else args.parts or ["speed"]
    if parts not in (["instructions"], ["training"]) and not set(parts) <= set(TABLES):
        command.error(f"name some of {', '.join(TABLES)}, or one other part alone")
    if args.n < 1 or min(args.s, args.seconds, args.restore_size, args.file_size) <= 0:
        command.error("rounds, seconds and sizes must be above 0")
    for name in args.c:
        if name not in systems.SYSTEMS and not directories.is_known(name):
            command.error(f"unknown contender {name}")
    for row in args.rows or []:
        if any(row in OWN_ROWS.get(part, []) for part in parts):
            continue
        name, _, layout = row.partition(":")
        if "regions" not in parts or name not in ROWS or layout not in ["", *ROWS[name]]:
            command.error(f"unknown row {row}")
    dirs = [name for name in args.c if name not in systems.SYSTEMS]
    dirs = dirs or ["plain", "litefs", "litefs-off"]
    dirs += directories.FLOORS if args.floor else []
    dirs += ["other"] if args.other else []
    mounts = [name for name in dict.fromkeys(dirs) if name in MOUNTS]
    if "drivers" in parts and not (mounts and set(args.w or []) <= set(DRIVER_WORKLOADS)):
        command.error("drivers has its own contenders and workloads; see --help")
    return Options(
        parts=parts,
        rounds=args.n,
        seconds=args.s,
        litefs=args.litefs.resolve(),
        other=args.other and args.other.resolve(),
        is_awake=args.awake,
        writes_page=args.write,
        is_trained=args.trained,
        workloads=args.w or sqlbench.WORKLOADS,
        directories=list(dict.fromkeys(dirs)),
        replica=args.replica,
        mounts=mounts,
        driver_workloads=args.w or DRIVER_WORKLOADS,
        driver_sizes_mb=[1, 1000] if args.sizes is None else args.sizes,
        loads=args.loads,
        systems=[name for name in args.c if name in systems.SYSTEMS] or list(systems.SYSTEMS),
        sizes_mb=[10, 100, 1000, 10_000] if args.sizes is None else args.sizes,
        database_counts=args.databases,
        replica_counts=args.replicas,
        restore_mib=args.restore_size,
        counted_seconds=args.seconds,
        rows=args.rows or [*ROWS, *(row for rows in OWN_ROWS.values() for row in rows)],
        file_mib=args.file_size,
        ttl=args.ttl,
        logs=args.logs,
        is_verbose=args.v,
        update=args.update,
    )
