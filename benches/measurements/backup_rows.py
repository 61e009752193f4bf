"""Runs the rows of `backups`, each with a new S3 server on loopback."""

from backups import stores

from . import backup_requests, backup_restore, backup_writer, report
from .options import Options
from .processes import Failure, scratch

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
