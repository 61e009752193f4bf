"""Runs commands, shows their output, and keeps it for `results`."""

import os
import signal
import subprocess
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import NamedTuple


class Ended(NamedTuple):
    code: int
    output: str


def foreground(*command: object, env: Mapping[str, str] | None = None) -> Ended:
    """Shows each line as it comes. A program that is missing ends with 127, as in a shell."""
    try:
        child = subprocess.Popen(
            [str(word) for word in command],
            env={**os.environ, **(env or {})},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
        )
    except OSError as error:
        print(f"test: {error}")
        return Ended(127, "")
    lines = []
    try:
        for line in child.stdout or []:
            print(line, end="", flush=True)
            lines.append(line)
    except SystemExit:  # unlike Ctrl-C, a SIGTERM has reached only this process
        child.terminate()
        raise
    finally:
        print(child.communicate()[0], end="")
    return Ended(child.returncode, "".join(lines))


@contextmanager
def background(*command: object) -> Iterator[Callable[[], Ended]]:
    """Yields a function that waits for the command, and then shows all its output."""
    with tempfile.TemporaryFile("w+", errors="replace") as log:
        words = [str(word) for word in command]
        child = subprocess.Popen(
            words, stdin=subprocess.DEVNULL, stdout=log, stderr=log, process_group=0
        )

        def finish() -> Ended:
            child.wait()
            log.seek(0)
            print(output := log.read(), end="", flush=True)
            return Ended(child.returncode, output)

        try:
            yield finish
        finally:
            if child.poll() is None:
                os.killpg(child.pid, signal.SIGTERM)
                child.wait()


def together(*commands: Sequence[object]) -> list[Ended]:
    with ExitStack() as stack:
        finishes = [stack.enter_context(background(*command)) for command in commands]
        return [finish() for finish in finishes]


def path_from(*command: str) -> str | None:
    """Returns the path that an installing script prints, or `None` if the script fails."""
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True)
    return None if done.returncode else done.stdout.strip()
