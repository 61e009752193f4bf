"""The mail server. It records each mail, and paces the workers by delaying its responses."""

import socketserver
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple, Self

CALM_PAUSE = 1.0  # seconds


class Mail(NamedTuple):
    worker: str
    job: int
    host: str  # the sender's address
    time: float


# Returns the seconds between a mail and its response.
Pace = Callable[[Mail], float]


def calm(_: Mail) -> float:
    return CALM_PAUSE


class MailServer(socketserver.ThreadingTCPServer):
    daemon_threads, request_queue_size = True, 128

    def __init__(self, host: str) -> None:
        super().__init__((host, 0), Connection)
        self.host, self.port = host, self.server_address[1]
        self.mails: list[Mail] = []  # only grows
        self.connected: list[str] = []  # the address of each open connection
        self._pace: Pace = calm
        self._new_pace = threading.Condition()

    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    def set_pace(self, pace: Pace) -> None:
        """The pace also holds for the responses that are delayed now."""
        with self._new_pace:
            self._pace = pace
            self._new_pace.notify_all()

    def take(self, mail: Mail) -> None:
        """Returns when the response is due."""
        self.mails.append(mail)
        with self._new_pace:
            while (left := mail.time + self._pace(mail) - time.monotonic()) > 0:
                self._new_pace.wait(left)

    def jobs(self, worker: str) -> Counter[int]:
        """Returns how often a worker has mailed each job."""
        return Counter(mail.job for mail in self.mails if mail.worker == worker)

    def repeaters(self, start_index: int) -> set[str]:
        """Returns the workers that have gone back to an old job, from that mail on.

        A worker then repeats its further lost jobs one by one, maybe during the next fault.
        """
        seen, last, found = set[tuple[str, int]](), dict[str, int](), set[str]()
        for index, (worker, job, _, _) in enumerate(self.mails):
            if index >= start_index and (worker, job) in seen and job <= last[worker]:
                found.add(worker)
            seen.add((worker, job))
            last[worker] = job
        return found


class Connection(socketserver.StreamRequestHandler):
    server: MailServer
    disable_nagle_algorithm = True

    def handle(self) -> None:
        host = self.client_address[0]
        self.server.connected.append(host)
        with suppress(OSError):
            for line in self.rfile:
                worker, job = line.decode().split()
                self.server.take(Mail(worker, int(job), host, time.monotonic()))
                self.wfile.write(b"\n")
        self.server.connected.remove(host)
