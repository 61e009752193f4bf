"""What the rows of `backups` share: the stores, questions to a node, and a sampler."""

import re
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from litefs_tools.harness import stores
from litefs_tools.harness.commands import output
from litefs_tools.harness.nodes import HTTP, Node
from litefs_tools.harness.waiting import LONG_PATIENCE


def urls(top: Path, s3: stores.S3) -> dict[str, str]:
    """Returns the URL of a new backup in each store. The name of `top` makes it unique."""
    return {"directory": f"file://{top}/backup", "S3": stores.url(s3.port, top.name)}


def command(node: Node, verb: str) -> None:
    """Runs `litefs backup VERB`, which must succeed."""
    output(node.attempt("backup", verb))


def metrics(node: Node) -> dict[str, float]:
    """Returns the backup's metrics that have no labels, named without `litefs_backup_`."""
    with HTTP.open(f"{node.url}/metrics", timeout=LONG_PATIENCE) as response:
        found = re.findall(r"^litefs_backup_(\w+) (\S+)$", response.read().decode(), re.M)
    return {name: float(value) for name, value in found}


@contextmanager
def sampled(read: Callable[[], float], pause: float) -> Iterator[list[float]]:
    """Collects values in a thread until the block ends."""
    values: list[float] = []
    ended = threading.Event()

    def collect() -> None:
        while not ended.is_set():
            # A process that has ended has no memory figures.
            with suppress(OSError, StopIteration):
                values.append(read())
            ended.wait(pause)

    thread = threading.Thread(target=collect)
    thread.start()
    try:
        yield values
    finally:
        ended.set()
        thread.join()
