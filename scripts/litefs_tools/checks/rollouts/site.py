"""Builds the Dockerfile of `litefs init`, and runs its Compose services with Podman, far apart.

No image is pulled: the base image is nearly empty, and containers get this machine's /usr.
"""

import http.client
import json
import re
import secrets
import shutil
import subprocess
from collections.abc import Sequence
from contextlib import closing, suppress
from datetime import datetime
from pathlib import Path
from typing import Any

from litefs_tools.harness.distance import Network
from litefs_tools.harness.errors import Failure
from litefs_tools.harness.install import conda, run
from litefs_tools.harness.podman import LIMITS, service_flags
from litefs_tools.harness.waiting import wait_for

from .apps import App, Release

SYSTEM = [it for it in ("bin", "lib", "lib64", "share") if Path("/usr", it).exists()]
COMMON = [
    *LIMITS,
    *[f"--volume=/usr/{it}:/usr/{it}:ro" for it in SYSTEM],
]
REGIONS = ("iad", "fra", "sin")
PATHS = ["--database=/app/app.db", "--database-env=DB", "--files=media"]
LONG_LEASE = "\nlease:\n  ttl: 10s\n"


def is_about_state(finding: dict[str, Any]) -> bool:
    return "state.md" in finding["fix"] or finding["id"] == "database-outside-mount"


class Engine:
    """A Podman with a store of its own, and with the image `localhost/base`."""

    def __init__(self, top: Path, litefs: Path) -> None:
        self.top = top
        self.command = [
            *["podman", f"--root={top}/store", f"--runroot={top}/run", f"--tmpdir={top}/tmp"],
            *["--storage-driver=overlay", "--runtime=runc", "--cgroup-manager=cgroupfs"],
            *["--events-backend=none", f"--network-config-dir={top}/networks"],
        ]
        root = top / "base/root"
        for name in "usr/local/bin", "etc", "tmp":
            (root / name).mkdir(parents=True)
        for name in SYSTEM:
            (root / name).symlink_to(f"usr/{name}")
        (root / "etc/passwd").write_text("root:x:0:0::/:/bin/sh\n")
        (root.parent / "Dockerfile").write_text("FROM scratch\nCOPY root /\n")
        self.install(litefs)

    def install(self, litefs: Path) -> None:
        """Later images and later runs of `init` use this litefs."""
        self.litefs = litefs
        run("strip", "-o", self.top / "base/root/usr/local/bin/litefs", litefs)
        self.build("localhost/base", self.top / "base")

    def podman(self, *arguments: str | Path) -> str:
        return run(*self.command, *arguments).strip()

    def build(self, tag: str, project: Path, volumes: Sequence[str] = ()) -> str:
        flags = ["--quiet", "--network=none", "--pull-never", "--layers=false", f"--tag={tag}"]
        flags += [f"--volume={volume}" for volume in volumes]
        return self.podman("build", *flags, *COMMON, project).split()[-1]


class Containers:
    """The Compose services of one project. `logs` gets the output of all its containers."""

    def __init__(
        self, engine: Engine, network: Network, volumes: Sequence[str], logs: Path
    ) -> None:
        self.engine, self.network, self.volumes, self.logs = engine, network, volumes, logs
        self.home = engine.top / logs.name
        self.project = self.home / "shop"
        self.running: dict[str, subprocess.Popen[bytes]] = {}
        self.balanced: set[str] = set()  # the nodes that get visitors
        self.caps: list[str] = []  # flags of `podman run`

    def init(self, *flags: str) -> None:
        plan = run(self.engine.litefs, "init", "--yes", *flags, cwd=self.project)
        (self.logs / "init.txt").write_text(plan)
        self.read_compose("compose.litefs.yml")
        self.nodes = [it for it in self.network.regions if it in self.services]

    def read_compose(self, name: str) -> None:
        compose = conda("docker-compose", "5") / "docker-compose"
        text = run(compose, f"--file={self.project}/{name}", "config", "--format=json")
        config = json.loads(text)
        self.services: dict[str, Any] = config["services"]
        self.named_volumes: dict[str, Any] = config.get("volumes", {})

    def mount_flag(self, mount: dict[str, Any]) -> str:
        """A node's first own volume is the directory `home / node`. Podman keeps the others."""
        source = mount["source"]
        if source in self.network.regions:
            source = self.home / source
            source.mkdir(0o700, exist_ok=True)
        elif mount["type"] == "volume":
            source = self.named_volumes[source]["name"]
        return f"--volume={source}:{mount['target']}:{'ro' if mount.get('read_only') else 'rw'}"

    def start_image(self, node: str, image: str, title: str) -> None:
        """Starts a container with a fresh root. The title marks its start in the log."""
        service = self.services[node]
        secret = f"--volume={self.project}/litefs.secret:/run/secrets/litefs:ro"
        # As with Docker, each container has a new name that it can resolve.
        name = secrets.token_hex(6)
        command = [
            *[*self.engine.command, "run", f"--name={node}", "--pull=never", *COMMON],
            *self.caps,
            f"--network=ns:{self.network.namespaces[node]}",
            *[f"--add-host={host}:{address}" for host, address in self.network.addresses.items()],
            *[f"--hostname={name}", f"--add-host={name}:{self.network.addresses[node]}"],
            *service_flags(service),
            *map(self.mount_flag, service["volumes"]),
            *([secret] if "secrets" in service else []),
            *[f"--volume={it}" for it in self.volumes],
            *["--log-driver=k8s-file", image, *(service.get("command") or [])],
        ]
        with (self.logs / f"{node}.log").open("a") as log:
            print(f"--- {title}", file=log, flush=True)
            self.running[node] = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )

    def stop(self, *nodes: str) -> None:
        self.balanced.difference_update(nodes)
        if nodes := tuple(it for it in nodes if it in self.running):
            self.engine.podman("rm", "--force", "--ignore", "--time=60", *nodes)
        for node in nodes:
            self.running.pop(node).wait()

    def await_health(self, node: str) -> None:
        """Waits as the printed command does. A healthy node then gets visitors."""
        process = self.running[node]
        while not self.request(node, "/litefs/health")[0]:
            with suppress(subprocess.TimeoutExpired):
                raise Failure(f"the container of {node} ended with {process.wait(0.1)}")
        _, *check = self.services[node]["healthcheck"]["test"]
        check[check.index("--wait") + 1] = "150s"
        self.engine.podman("exec", node, *check)
        self.balanced.add(node)

    def connect(self, node: str, port: int = 8080) -> http.client.HTTPConnection:
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
        with self.network.inside(node):
            connection.connect()
        return connection

    def request(self, node: str, path: str, word: str = "", port: int = 8080) -> tuple[int, str]:
        """Posts the word, if there is one. The status is 0 if no response came."""
        headers = {"Host": "shop.test" if port == 8080 else "localhost"}
        headers |= {"Sec-Fetch-Site": "same-origin"}
        headers |= {"Litefs-Consistency": "strong"} if path == "/all" else {}
        try:
            with closing(self.connect(node, port)) as connection:
                connection.request("POST" if word else "GET", path, word or None, headers)
                response = connection.getresponse()
                return response.status, response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            return 0, repr(error)

    def primary(self) -> str:
        """Waits a moment, because no node has the role during a handoff."""

        def is_primary(node: str) -> bool:
            status, text = self.request(node, "/info", port=20202)
            return status == 200 and json.loads(text)["isPrimary"]

        return wait_for("a primary", lambda: next(filter(is_primary, self.running), None), 2)

    def state_outside(self) -> list[str]:
        """Returns what `litefs doctor` finds outside the mount, or why it cannot watch."""
        report = self.engine.podman("exec", self.primary(), "sh", "-c", "litefs doctor --json || :")
        findings = json.loads(report)["findings"]
        return [f"{it['problem']}. {it['fix']}" for it in findings if is_about_state(it)]


class Site(Containers):
    """One cluster, whose project is written anew for each release of an `App`."""

    def __init__(
        self, engine: Engine, network: Network, app: App, flags: Sequence[str], logs: Path
    ) -> None:
        super().__init__(engine, network, [app.packages()], logs)
        self.app = app
        self.images: dict[Release, str] = {}
        self.release = Release("v1")  # the last one that has served
        self.write(self.release)
        self.init("--target=compose", "--image=localhost/base", *flags)

    def lengthen_lease(self) -> None:
        config = self.project / "litefs.yml"
        config.write_text(config.read_text().replace("\nlease:\n", LONG_LEASE))

    def restore_lease(self) -> None:
        config = self.project / "litefs.yml"
        config.write_text(config.read_text().replace(LONG_LEASE, "\nlease:\n"))

    def write(self, release: Release) -> None:
        for old in [*self.project.glob("**/migrations")]:
            shutil.rmtree(old)
        for name, text in self.app.files(release).items():
            path = self.project / name
            path.parent.mkdir(parents=True, exist_ok=True)
            if name != "Dockerfile" or not path.exists():
                path.write_text(release.fill(text))

    def image(self, release: Release) -> str:
        """All releases get the same tag, as with Compose."""
        if release not in self.images:
            self.write(release)
            self.images[release] = self.engine.build("localhost/shop", self.project)
        return self.images[release]

    def start(self, node: str, release: Release) -> None:
        self.start_image(node, self.image(release), release.name)

    def migrated(self) -> list[str]:
        """Returns the name of a migration for each time that it has written."""
        logs = "".join(it.read_text(errors="replace") for it in self.logs.glob("*.log"))
        return re.findall(r"(?m)migrating (\w+)$", logs)

    def idle_migration_seconds(self) -> float:
        """Returns the time of the last migration. Its server must have booted on a replica."""
        logs = "".join(it.read_text(errors="replace") for it in self.logs.glob("*.log"))
        began, ended, handed_back = (
            max(map(datetime.fromisoformat, re.findall(rf"(\S+Z) .*{words}", logs)), default=None)
            for words in ("started program=migrate", "ended program=migrate", "changed nothing")
        )
        if not (began and ended and handed_back and ended <= handed_back):
            raise Failure("the role has not gone back after a migration that changed nothing")
        return (ended - began).total_seconds()
