"""What the suite needs to know about an application."""

import random
import shlex
from abc import ABC, abstractmethod
from pathlib import Path
from typing import Any, NamedTuple

from ..cluster import Node
from .browser import Browser
from .s3 import S3

DATABASE = "app.db"
USER, PASSWORD, SECRET = "alice", "correct-horse-7", "the-same-secret-on-all-nodes"


class Item(NamedTuple):
    """Something that the person has made: a path, and what its answer must contain."""

    path: str
    content: bytes


def file_content(name: str) -> bytes:
    """Returns more than the 64 KiB of a body that the proxy keeps."""
    return random.Random(name).randbytes(100_000)


class Application(ABC):
    # docs/develop/applications.md lists these settings.
    uses_s3 = False
    if_primary = False
    always_forward: list[str] = []
    more_keys: dict[str, Any] = {}

    def __init__(self, shared: Path, browser: Browser, s3: S3) -> None:
        self.shared, self.browser, self.s3 = shared, browser, s3

    def mount_keys(self, _node: Node) -> dict[str, Any]:
        return {"durability": "quorum", **self.more_keys}

    def keys(self, node: Node) -> dict[str, Any]:
        command = shlex.join(map(str, self.server(node)))
        return self.mount_keys(node) | {
            "exec": [{"cmd": command, "if-primary": self.if_primary}],
            "proxy": {
                "addr": f"127.0.0.1:{node.proxy_port}",
                "target": f"127.0.0.1:{node.program_port}",
                "db": DATABASE,
                "always-forward": self.always_forward,
            },
        }

    @abstractmethod
    def install(self) -> None: ...

    @abstractmethod
    def configure(self, node: Node) -> None:
        """Writes the application's own settings for one node."""

    @abstractmethod
    def create(self, primary: Node) -> None:
        """Creates the database, before any server runs."""

    @abstractmethod
    def server(self, node: Node) -> list[str | Path]:
        """Returns the command for `exec`. It runs in the node's directory."""

    @abstractmethod
    def log_in(self) -> None: ...

    @abstractmethod
    def write(self, name: str) -> Item: ...

    @abstractmethod
    def upload(self, name: str) -> Item: ...
