"""Types the commands of docs/start/quick-start.md as they stand, outside the checkout.

The page's base image is made from this machine's Python, and pip installs from a folder of wheels.
An HTTP client takes the place of the browser.
"""

import os
import re
import shutil
import urllib.parse
import urllib.request
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from litefs_tools.harness.checks import Outcomes
from litefs_tools.harness.commands import run
from litefs_tools.harness.errors import expect
from litefs_tools.harness.install import debian, once
from litefs_tools.harness.paths import TOP
from litefs_tools.harness.terminal import Terminal, terminal
from litefs_tools.harness.waiting import LONG_PATIENCE, wait_for

from .images import BASE, build_base

PASSWORD = "a-long-password-1"
USER = [("Username", "admin"), ("Email", ""), ("Password:", PASSWORD), ("(again)", PASSWORD)]
PYTHON_IMAGE = f"""FROM {BASE}
COPY wheels /wheels
COPY pip.whl /
COPY UTC /usr/share/zoneinfo/
COPY pip python ln rm mkdir /usr/bin/
ENV PIP_NO_INDEX=1 PIP_FIND_LINKS=/wheels PIP_BREAK_SYSTEM_PACKAGES=1
ENV PIP_TARGET=/packages PYTHONPATH=/packages
"""


def wheels() -> Path:
    """A second call writes nothing."""

    def make(home: Path) -> None:
        debian("python3-venv", "tzdata")
        run("python3", "-m", "venv", home / "venv")
        run(home / "venv/bin/pip", "download", "--dest", home / "wheels", "django")

    return once("quick-start", "django", make) / "wheels"


def write_script(path: Path, line: str) -> None:
    path.write_text(f'#!/bin/sh\nexec {line} "$@"\n')
    path.chmod(0o755)


def build_python_image(context: Path, name: str) -> None:
    shutil.copytree(wheels(), context / "wheels")
    shutil.copy(next(Path("/usr/share/python-wheels").glob("pip-*.whl")), context / "pip.whl")
    for file in "/usr/share/zoneinfo/UTC", "/usr/bin/ln", "/usr/bin/rm", "/usr/bin/mkdir":
        shutil.copy(file, context)
    write_script(context / "pip", "python3 /pip.whl/pip")
    write_script(context / "python", "python3")
    (context / "Dockerfile").write_text(PYTHON_IMAGE)
    run("docker", "build", "--tag", name, context)


class Browser:
    def __init__(self) -> None:
        self.opener = urllib.request.build_opener(urllib.request.HTTPCookieProcessor())

    def get(self, port: int, path: str, data: bytes | None = None) -> str:
        with self.opener.open(f"http://localhost:{port}{path}", data, 60) as response:
            return str(response.read(), "utf-8")

    def submit(self, port: int, path: str, **fields: str) -> str:
        token = re.findall(r'name="csrfmiddlewaretoken" value="(\w+)"', self.get(port, path))[0]
        data = urllib.parse.urlencode({"csrfmiddlewaretoken": token, **fields})
        return self.get(port, path, data.encode())

    def logs_in(self, port: int) -> bool:
        said = self.submit(port, "/admin/login/?next=/admin/", username="admin", password=PASSWORD)
        return "Site administration" in said

    def add_group(self, port: int, name: str) -> None:
        said = self.submit(port, "/admin/auth/group/add/", name=name)
        expect("added successfully" in said, "the group is not saved")

    def expect_group(self, port: int, name: str) -> None:
        expect(name in self.get(port, "/admin/auth/group/"), f"port {port} lacks the group")


def logged_in(port: int) -> Browser:
    expect((browser := Browser()).logs_in(port), f"no login at port {port}")
    return browser


class Reader:
    """Follows the page in a shell whose prompt shows the last exit code."""

    def __init__(self, shell: Terminal) -> None:
        self.shell, self.start, self.deploy = shell, 0, ""

    def said(self) -> str:
        """Returns the output since the last command was typed."""
        return self.shell.said()[self.start :]

    def see(self, text: str) -> None:
        wait_for(f"{text!r} in {self.shell.log}", lambda: text in self.said(), LONG_PATIENCE)

    def enter(self, line: str, meanwhile: Callable[[], None] = lambda: None) -> None:
        self.start = len(self.shell.said())
        self.shell.type(line + "\n")
        meanwhile()
        [code] = wait_for(line, lambda: re.findall(r"<(\d+)>\$ ", self.said()), LONG_PATIENCE)
        expect(code == "0", f"`{line}` ended with {code}:\n{self.said()[-2000:]}")

    def answer(self, replies: Sequence[tuple[str, str]]) -> None:
        for question, reply in replies:
            self.see(question)
            self.shell.type(reply + "\n")

    def try_dev(self) -> None:
        self.see("Ready.")
        browser = logged_in(8082)
        browser.add_group(8082, "editors")
        browser.expect_group(8081, "editors")
        self.shell.type("k")
        self.see("go on in")
        browser.expect_group(8082, "editors")
        browser.add_group(8082, "authors")
        self.shell.type("q")

    def run_command(self, line: str, results: Sequence[str]) -> None:
        """In a result, `…` stands for any text."""
        if line.startswith("litefs dev"):
            self.enter(line, self.try_dev)
        else:
            replies = [("[y/N]", "y")] if line.startswith("litefs init") else []
            self.enter(line, partial(self.answer, USER if "createsuperuser" in line else replies))
        said = " ".join(self.said().split())
        for result in results:
            pattern = ".*".join(re.escape(" ".join(part.split())) for part in result.split("…"))
            expect(re.search(pattern, said), f"`{line}` does not say {result!r}")

    def follow_text_after(self, line: str) -> None:
        if line.startswith("litefs init"):
            self.deploy = self.said().split("Deploy:\n")[1].split("Then look")[0].strip()
        elif line.startswith("sed "):
            self.enter(self.deploy)
        elif "compose" in line and "createsuperuser" in line:
            browser = logged_in(8081)
            browser.add_group(8081, "editors")
            browser.expect_group(8082, "editors")
        elif " flush" in line:
            expect(not Browser().logs_in(8080), "the login outlives the flush")
        elif " restore" in line:
            logged_in(8082).expect_group(8080, "editors")

    def follow(self, language: str, block: str, top: Path) -> None:
        if language == "dockerfile":
            self.enter(f"cat >Dockerfile <<'END'\n{block}END")
        elif language == "sh":
            (top / "block.sh").write_text(block)
            self.enter(f"(mkdir ../plain && cd ../plain && sh -eu {top}/block.sh)")
            expect("\nhello\n" in self.said(), self.said())
        else:
            for step in re.split(r"(?m)^\$ ", block)[1:]:
                line, *results = step.splitlines()
                self.run_command(line, results)
                self.follow_text_after(line)


def check(top: Path, logs: Path, litefs: Path, outcomes: Outcomes) -> None:
    page = (TOP / "docs/start/quick-start.md").read_text()
    build_base(top / "base", litefs)
    build_python_image(top / "python", re.findall(r"(?m)^FROM (\S+)", page)[0])
    for folder in "bin", "work":
        (top / folder).mkdir(exist_ok=True)
    shutil.copy(litefs, top / "bin/litefs")
    write_script(top / "bin/sudo", "")  # The sandbox runs as root.
    os.environ["PATH"] = f"{top}/bin:{os.environ['PATH']}"
    os.environ.update(TERM="xterm", PS1="<$?>$ ", PIP_NO_INDEX="1", PIP_FIND_LINKS=str(wheels()))
    with (
        outcomes.check("quick-start: each command does what the page says"),
        terminal(["bash", "--norc", "--noediting"], top / "work", logs / "screen") as shell,
    ):
        shell.wait_for_text("<0>$ ")
        reader = Reader(shell)
        for language, block in re.findall(r"(?s)```(\w+)\n(.*?)```", page):
            reader.follow(language, block, top)
        expect(not run("docker", "ps", "-aq").strip(), "containers remain")
