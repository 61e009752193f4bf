"""What the check needs to know about an application."""

import random
import struct
import textwrap
import zlib
from abc import ABC, abstractmethod
from pathlib import Path
from typing import NamedTuple

from .browser import Browser, File

USERS = ("alice", "bob", "carol")
PASSWORD, SECRET = "correct-horse-7-staple", "the-same-secret-on-all-nodes"
GUNICORN = "gunicorn==27.0.1"
# A project with a file of this name begins with that database.
FIRST_DATABASE = "first.db"


class Item(NamedTuple):
    """Something that a visitor has written: a path, and a text that its response must contain."""

    path: str
    text: str
    other_paths: tuple[str, ...] = ()  # these show the text too


def text_of(name: str) -> str:
    return f"The text of {name}"


def picture(name: str) -> File:
    """Returns a PNG of about 100 kB, with noise that depends on the name."""

    def chunk(kind: bytes, data: bytes) -> bytes:
        checksum = zlib.crc32(kind + data)
        return struct.pack(">I", len(data)) + kind + data + struct.pack(">I", checksum)

    noise, side = random.Random(name), 180
    rows = b"".join(b"\0" + noise.randbytes(3 * side) for _ in range(side))
    head = chunk(b"IHDR", struct.pack(">IIBBBBB", side, side, 8, 2, 0, 0, 0))
    rest = chunk(b"IDAT", zlib.compress(rows)) + chunk(b"IEND", b"")
    return File(f"{name}.png", b"\x89PNG\r\n\x1a\n" + head + rest)


def write_file(path: Path, text: str) -> None:
    path.write_text(textwrap.dedent(text).lstrip())


def write_start(project: Path, script: str) -> None:
    """Writes the project's command. It gives $PORT and $DATABASE_PATH to the application."""
    (project / "start").write_text(f"#!/bin/sh -e{textwrap.dedent(script)}")
    (project / "start").chmod(0o755)


def debian_version(unpacked: Path) -> str:
    """Returns the makers' version of an unpacked package: 1.39.17 for 1:1.39.17-1+deb12u2."""
    return (unpacked / "version").read_text().split(":")[-1].split("-")[0].split("+")[0]


class Application(ABC):
    language: str
    version: str
    lines: tuple[str, ...] = ()  # the flags of `litefs dev` that the application needs
    database = "app.db"
    setup = ""  # a shell command that makes the database, if the application does not
    first_path = "/"  # responds with 200 once the application has started
    refuses_root = False
    fails_while_starting = False  # it listens before it can serve, so a handoff shows

    @abstractmethod
    def install(self) -> None: ...

    @abstractmethod
    def create(self, project: Path) -> None:
        """Fills the project's directory. Each run gets a copy of it."""

    def env(self) -> dict[str, str]:
        """Returns the variables of the shell in which the user runs `litefs dev`."""
        return {}

    def open(self, browser: Browser) -> None:  # noqa: B027
        """Does what the owner does once on a new site."""

    def sign_up(self, browser: Browser) -> None:  # noqa: B027
        """Makes an account for `browser.user`, if the application lets visitors do that."""

    def show_trap(self, far: Browser, near: Browser) -> None:  # noqa: B027
        """Does what goes wrong without the line, if a visit does not."""

    def upload(self, browser: Browser, file: File, last: Item) -> str | None:
        """Uploads a file, and returns its path. `last` is what the visitor has last written.

        It returns nothing if the application keeps no uploads in files.
        """
        return None

    def check_files(self, browser: Browser, mounts: list[Path]) -> None:  # noqa: B027
        """Checks the files in the mounts of the running nodes with the application's own tools."""

    @abstractmethod
    def log_in(self, browser: Browser) -> None: ...

    @abstractmethod
    def write(self, browser: Browser, name: str) -> Item:
        """Writes something that needs the login, and returns as soon as that is acknowledged."""
