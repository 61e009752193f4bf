"""Runs the rows of the part `cpu`."""

import sqlite3
import subprocess

from litefs_tools.harness import report
from litefs_tools.harness.errors import Failure

from . import cpu, crowds, sizes, sockets
from .options import Options

ROWS = {
    "writes": cpu.writes,
    "sixteenth": cpu.sixteenth,
    "sizes": sizes.run,
    "proxy": cpu.reads,
    "tenants": crowds.tenants,
    "stalled": crowds.stalled,
    "sockets": sockets.run,
}


def run(options: Options) -> None:
    for name, table in ROWS.items():
        try:
            if name in options.rows:
                table(options)
        except (Failure, OSError, sqlite3.Error, subprocess.CalledProcessError) as failure:
            report.failed(name, Failure(failure))
