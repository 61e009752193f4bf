"""Three nodes on this machine that elect their primary."""

from pathlib import Path
from typing import NamedTuple

from litefs_tools.harness.nodes import Cluster

PATIENCE = 120  # seconds


class Setup(NamedTuple):
    litefs: Path
    passthrough: bool
    logs: Path  # the directory that keeps the nodes' logs

    def cluster(self, top: Path) -> Cluster:
        settings = {
            "fuse": {"passthrough": "auto" if self.passthrough else "off"},
            "log": {"timestamp": True},
            "lease": {"ttl": "2s"},  # three nodes and their programs share one machine
        }
        cluster = Cluster(self.litefs, top, 3, settings, patience=PATIENCE)
        for node in cluster.nodes:
            node.log = self.logs / f"{top.name}-{node.name}.log"
            node.log.write_text("")
        return cluster
