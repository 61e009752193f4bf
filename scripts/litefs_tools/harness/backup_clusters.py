"""The clusters of checks that make a backup, and the false clocks of their nodes."""

import json
from pathlib import Path
from typing import Any

from .nodes import Cluster, Node, Settings
from .stores import isolate
from .waiting import PATIENCE

FAKETIME = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)


def cluster_of(
    litefs: Path, top: Path, voter_count: int, settings: Settings, **options: Any
) -> Cluster:
    """Returns nodes that do not run yet, and that get no credentials of the user."""
    isolate()
    # Several nodes and their programs share one machine.
    lease = {"lease": {"ttl": "2s", **settings.get("lease", {})}} if voter_count else {}
    return Cluster(litefs, top, voter_count, {**settings, **lease}, patience=PATIENCE, **options)


def problem_of(node: Node) -> str | None:
    """Returns what `litefs backup status` says is wrong."""
    done = node.attempt("backup", "status", "--json")
    return json.loads(done.stdout)["problem"] if done.stdout else None


def fake_clock(node: Node) -> None:
    """Makes `set_clock` work from the next start on."""
    set_clock(node, 0)
    node.env = {
        **(node.env or {}),
        "LD_PRELOAD": str(FAKETIME),
        "FAKETIME_TIMESTAMP_FILE": str(node.home / "clock"),
        "FAKETIME_NO_CACHE": "1",
        "NO_FAKE_STAT": "1",  # the times of files are those of the store
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
    }


def set_clock(node: Node, ahead_seconds: int) -> None:
    (node.home / "clock.new").write_text(f"{ahead_seconds:+}\n")
    (node.home / "clock.new").replace(node.home / "clock")
