"""Checks that the copy of a program's output takes nothing away from the program."""

import contextlib
import json
import os
import pty
import signal
import subprocess
from collections.abc import Iterator
from typing import IO

from litefs_tools.harness.nodes import HTTP, Node
from litefs_tools.harness.waiting import PATIENCE, wait_for

from .fixture import Dashboard


@contextlib.contextmanager
def running(
    dashboard: Dashboard, name: str, script: str, stdout: int | IO[bytes]
) -> Iterator[tuple[Node, "subprocess.Popen[bytes]"]]:
    """Runs a node with a shell script as its program. The script's directory is the node's home."""
    node = Node(dashboard.cluster.nodes[0].litefs, dashboard.top / name)
    node.configure_static(node)
    command = [str(node.litefs), "mount", "--config", "litefs.yml", "--", "sh", "-c", script]
    with (
        node.log.open("wb") as log,
        subprocess.Popen(command, cwd=node.home, stdout=stdout, stderr=log) as child,
    ):
        try:
            yield node, child
        finally:
            child.send_signal(signal.SIGCONT)
            child.terminate()


def a_program_keeps_its_terminal(dashboard: Dashboard) -> None:
    master, terminal = pty.openpty()
    dashboard.stack.callback(os.close, master)
    dashboard.stack.callback(os.close, terminal)
    with running(dashboard, "tty", "test -t 1 && touch seen && exec sleep 600", terminal) as (
        node,
        _,
    ):
        wait_for("the program to find its terminal", (node.home / "seen").exists)
        with HTTP.open(f"{dashboard.relay(node)}v1/logs") as response:
            assert json.load(response)["isTerminal"]


def all_output_arrives_while_the_node_is_paused(dashboard: Dashboard) -> None:
    path, blob = dashboard.top / "stdout", os.urandom(4 << 20)
    (dashboard.top / "blob").write_bytes(blob)
    script = "mkfifo go; read _ <go; cat ../blob; echo last words >&2; touch done; exit 3"
    with path.open("wb") as stdout, running(dashboard, "paused", script, stdout) as (node, child):
        wait_for("the program", (node.home / "go").exists)
        child.send_signal(signal.SIGSTOP)
        (node.home / "go").write_text("\n")
        wait_for("the program to end", (node.home / "done").exists)
        child.send_signal(signal.SIGCONT)
        assert child.wait(PATIENCE) == 3
    assert path.read_bytes() == blob
    assert "last words\n" in node.log.read_text()


def a_program_outlives_the_reader_of_its_output(dashboard: Dashboard) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    dashboard.stack.callback(os.close, writer)
    with running(dashboard, "unread", "seq 200000", writer) as (_, child):
        assert child.wait(PATIENCE) == 0


CHECKS = [
    a_program_keeps_its_terminal,
    all_output_arrives_while_the_node_is_paused,
    a_program_outlives_the_reader_of_its_output,
]
