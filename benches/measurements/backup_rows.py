"""Runs the rows of `backups`, each with a new S3 server on loopback."""

from litefs_tools.harness import report, stores
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.processes import scratch

from . import backup_requests, backup_restore, backup_writer
from .options import Options

ROWS = {"restore": backup_restore.run, "writer": backup_writer.run, "requests": backup_requests.run}


def run(options: Options) -> None:
    stores.isolate()
    for name, measure in ROWS.items():
        if name in options.rows:
            try:
                with scratch() as top, stores.s3(top) as s3:
                    measure(options, s3)
            except Failure as failure:
                report.failed(name, failure)
