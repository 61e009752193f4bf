"""Starts processes and scratch directories, waits for them, and leaves none behind."""

import itertools
import os
import random
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from .errors import Failure
from .waiting import LONG_PATIENCE, SHORT_PAUSE, wait_for

# Below the kernel's range for outgoing connections, so that a killed node gets its ports back.
PORTS = itertools.cycle(random.sample(range(10_000, 20_000), 10_000))


def seconds(work: Callable[[], object]) -> float:
    start = time.perf_counter()
    work()
    return time.perf_counter() - start


def free_port() -> int:
    """Repeats no recent port, because its server may not listen yet."""
    for port in itertools.islice(PORTS, 10_000):
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port
    raise Failure("no port of 127.0.0.1 is free")


def free_ports(count: int) -> list[int]:
    return [free_port() for _ in range(count)]


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def disk() -> str:
    return os.environ.get("BENCH_DIR") or tempfile.gettempdir()


@contextmanager
def scratch(parent: str | Path | None = None) -> Iterator[Path]:
    path = Path(tempfile.mkdtemp(prefix="litefs-bench.", dir=parent or disk())).resolve()
    try:
        yield path
    finally:
        subprocess.run(["rm", "-rf", "--one-file-system", path])


def is_mounted(path: Path) -> bool:
    """Also sees a mount whose daemon is gone, which `os.path.ismount` does not."""
    return " {} ".format(str(path).replace(" ", "\\040")) in Path("/proc/self/mounts").read_text()


def unmount(path: Path) -> None:
    if is_mounted(path):
        subprocess.run(["umount", "-l", path] if os.getuid() == 0 else ["fusermount3", "-uz", path])


def cpu_seconds(pid: int) -> float:
    """Reads a process's CPU clock: the ticks of /proc/PID/stat are too coarse."""
    # MAKE_PROCESS_CPUCLOCK(pid, CPUCLOCK_SCHED) in Linux's posix-timers.h
    return time.clock_gettime(~pid << 3 | 2)


class Process:
    """A server with pipes for its input and output, and a file for its errors.

    It has a session of its own, so that Ctrl-C reaches only the harness, which ends it in order.
    A daemon has no pipes: it runs in `daemon_dir`, and adds all its output to the file.
    """

    def __init__(
        self,
        command: Sequence[object],
        log: Path,
        env: Mapping[str, str] | None = None,
        daemon_dir: Path | None = None,
    ) -> None:
        self.log = log
        with log.open("a" if daemon_dir else "w") as errors:
            self.log_offset = errors.tell()
            self.child = subprocess.Popen(
                [str(word) for word in command],
                cwd=daemon_dir,
                stdin=subprocess.DEVNULL if daemon_dir else subprocess.PIPE,
                stdout=errors if daemon_dir else subprocess.PIPE,
                stderr=errors,
                env={**os.environ, **(env or {})},
                text=True,
                start_new_session=True,
            )

    def __enter__(self) -> "Process":
        return self

    def __exit__(self, *_: object) -> None:
        stop([self])

    def logged(self) -> str:
        return self.log.read_bytes()[self.log_offset :].decode(errors="replace")

    def failure(self, what: str) -> Failure:
        last_lines = "\n".join(self.logged().splitlines()[-10:])
        return Failure(f"{self.log.parent.name} {what}\n{last_lines}".strip())

    def wait_for(self, what: str, is_so: Callable[[], object]) -> None:
        wait_for(
            what, lambda: self.child.poll() is not None or is_so(), LONG_PATIENCE, pause=SHORT_PAUSE
        )
        self.check_is_running()

    def check_is_running(self) -> None:
        if self.child.poll() is not None:
            raise self.failure(f"ended with code {self.child.returncode}")

    def write_line(self, line: str) -> None:
        print(line, file=self.child.stdin, flush=True)

    def read_line(self) -> str:
        assert self.child.stdout
        if line := self.child.stdout.readline():
            return line.strip()
        raise self.failure(f"ended with code {self.child.wait()}")

    def cpu_seconds(self) -> float:
        return cpu_seconds(self.child.pid)

    def memory_mb(self, field: str = "VmRSS") -> float:
        """Returns a field of /proc/PID/status: `VmRSS` is resident now, `VmHWM` was the most."""
        lines = Path(f"/proc/{self.child.pid}/status").read_text().splitlines()
        return next(int(line.split()[1]) for line in lines if line.startswith(field)) * 1024 / 1e6


def stop(processes: Sequence[Process], patience: float = LONG_PATIENCE) -> None:
    """Ends all at once, so that a primary does not hand its role to the next one to end."""
    for process in processes:
        process.child.terminate()
    for process in processes:
        with process.child as child:
            try:
                child.wait(patience)
            except subprocess.TimeoutExpired:
                print(f"killed after {patience} s: {child.args!r}", file=sys.stderr)
                child.kill()
