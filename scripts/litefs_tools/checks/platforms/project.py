"""The user's project: the Django site of `rollouts`, and the commands that `init` prints for it."""

import json
import shutil
from pathlib import Path

from litefs_tools.checks.rollouts.apps import Release, django_files, django_packages
from litefs_tools.checks.rollouts.site import PATHS
from litefs_tools.harness.commands import run
from litefs_tools.harness.errors import expect
from litefs_tools.harness.processes import Process

NAME = "shop"
ADMIN_WORD = "admin"
ADMIN_CODE = f"from shop.models import Note; Note.objects.create(text='{ADMIN_WORD}')"
ADMIN_COMMAND = f'python3 manage.py shell -c "{ADMIN_CODE}"'


def packages() -> Path:
    return Path(django_packages().split(":")[0])


class Project:
    def __init__(self, top: Path, logs: Path) -> None:
        self.folder, self.log = top / NAME, logs / "commands.log"
        self.commands: dict[str, str] = {}

    def write(self, release: Release) -> None:
        """Keeps the Dockerfile, which `init` has edited."""
        shutil.rmtree(self.folder / "shop/migrations", ignore_errors=True)
        for name, text in django_files(release).items():
            path = self.folder / name
            path.parent.mkdir(parents=True, exist_ok=True)
            if name != "Dockerfile" or not path.exists():
                path.write_text(release.fill(text))

    def init(self, litefs: Path, *flags: str) -> None:
        printed = run(litefs, "init", "--yes", *PATHS, *flags, cwd=self.folder)
        self.log.write_text(printed)
        self.commands = json.loads(run(litefs, "init", "--json", cwd=self.folder))["commands"]
        deploy = " ".join(self.commands["deploy"].split())
        expect(deploy in " ".join(printed.split()), "the plan and its JSON have other commands")

    def start(self, name: str) -> Process:
        """Starts a printed command in a shell."""
        line = self.commands[name].replace("COMMAND", ADMIN_COMMAND)
        return Process(["sh", "-c", line], self.log, daemon_dir=self.folder)
