"""Talks to one of the programs in clients/, each of which has one connection at a time.

A request is a line: `default PATH`, `readonly PATH` or `nolock PATH` to open; `query SQL`,
`execute SQL`, or `close -`. The answer is a line too: `ok VALUE` or `error TEXT`.
"""

import select
import subprocess
from pathlib import Path

from litefs_tools.harness.errors import Failure

from ..cluster import PATIENCE

Command = list[str | Path]


class Client:
    def __init__(self, command: Command) -> None:
        self.process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )

    def __enter__(self) -> "Client":
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.communicate()

    def ask(self, request: str) -> str:
        assert self.process.stdout
        print(request, file=self.process.stdin, flush=True)
        readable, _, _ = select.select([self.process.stdout], [], [], PATIENCE)
        if not readable or not (answer := self.process.stdout.readline()):
            raise Failure(f"the client does not answer `{request}`")
        return answer.strip()

    def open(self, way: str, path: Path) -> str:
        return self.ask(f"{way} {path}")

    def query(self, sql: str) -> str:
        return self.ask(f"query {sql}")

    def execute(self, sql: str) -> str:
        return self.ask(f"execute {sql}")

    def close(self) -> str:
        return self.ask("close -")
