"""Counts the FUSE requests for each operation of each workload.

benches/count-requests.c counts in the daemon, while sqlbench is between its two marks. Requests
that the daemon sends to its own mount count too. Counts hold on a slow or emulated machine, except
for those that a timer causes.
"""

import array
import re
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

from litefs_tools.harness import report
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.processes import Process, scratch
from litefs_tools.harness.programs import compiled

from . import sqlbench
from .directories import has_daemon, opened
from .options import Options

OPCODE_COUNT = 64
# A kind of request is named if an operation has this many.
NAMED_FROM = 0.005


def run(options: Options) -> None:
    library = compiled("count-requests", "-shared", "-fPIC")
    with ExitStack() as stack:
        top = stack.enter_context(scratch())
        mounts = {}
        for name in filter(has_daemon, options.directories):
            counters = top / name
            counters.write_bytes(bytes(8 * OPCODE_COUNT))
            env = {"LD_PRELOAD": str(library), "FUSE_REQUEST_COUNTS": str(counters)}
            mount = stack.enter_context(opened(name, options.litefs, options.other, env=env))
            if not read(counters):
                raise Failure(f"{name} does not take its requests by the C library's read()")
            mounts[counters] = mount
        titles = (mount.title for mount in mounts.values())
        report.table("FUSE requests for each operation", "one operation is", *titles)
        for workload in options.workloads:
            cells = []
            for counters, mount in mounts.items():
                try:
                    cells.append(cell(*count(mount.path, counters, workload, options.seconds)))
                except Failure as failure:
                    report.failed(mount.title, failure)
                    cells.append("failed")
            name = "mixed3-write" if workload == "mixed3" else workload
            report.row(sqlbench.OPERATIONS.get(name, name), *cells)


def read(counters: Path) -> Counter[int]:
    return +Counter(dict(enumerate(array.array("Q", counters.read_bytes()))))


def count(mount: Path, counters: Path, workload: str, seconds: float) -> tuple[Counter[int], int]:
    """Returns the requests by opcode, and the number of operations."""
    command = sqlbench.command(mount, workload, seconds)
    with Process(command, counters.with_name("log"), {"SQLBENCH_MARKS": "1"}) as process:
        process.read_line()
        before = read(counters)
        process.write_line("")
        operation_count = int(process.read_line().removeprefix("mark "))
        requests = read(counters) - before
        process.write_line("")
        process.child.wait()
    sqlbench.clean_up(mount)
    return requests, operation_count


def opcode_names() -> dict[int, str]:
    header = Path("/usr/include/linux/fuse.h").read_text()
    opcodes = header.partition("enum fuse_opcode {")[2].partition("}")[0]
    return {int(code): name for name, code in re.findall(r"FUSE_(\w+)\s*= (\d+)", opcodes)}


def cell(requests: Counter[int], operation_count: int) -> str:
    names = opcode_names()
    kinds = ", ".join(
        f"{names.get(opcode, opcode)} {report.number(times / operation_count)}"
        for opcode, times in requests.most_common()
        if times / operation_count >= NAMED_FROM
    )
    return f"**{requests.total() / operation_count:.2f}** {kinds}".strip()
