"""Gives the files of `litefs init` to the platforms' tools.

`quick` asks Compose's parser and Helm. `all` also asks a Kubernetes API server, and runs three
containers, which needs root. micromamba installs the tools into target/tools/init.
The last line is "N passed, N failed, N skipped".
"""

import argparse
import contextlib
import json
import os
import shutil
import subprocess
import time
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from litefs_tools.harness import commands
from litefs_tools.harness.checks import Outcomes, exit_on_sigterm, need, need_root
from litefs_tools.harness.errors import Failure, expect
from litefs_tools.harness.namespaces import confine
from litefs_tools.harness.paths import TOP
from litefs_tools.harness.podman import LIMITS, podman_command, service_flags
from litefs_tools.harness.processes import free_port, scratch
from litefs_tools.harness.waiting import wait_for

TOOLS = TOP / "target/tools/init"
PACKAGES = {
    "quick": {"docker-compose": "docker-compose", "helm": "kubernetes-helm"},
    "all": {"kube-apiserver": "kubernetes-server", "kubectl": "kubernetes-client", "etcd": "etcd"},
}
PATIENCE = 180  # seconds
# A database's name that each format would like to interpret.
ODD_NAME = "a \"b' $HOME $(c) %h {{ d }} #é\\.db"
ODD_PATH = f"/litefs/{ODD_NAME}"
# The keys of "App configuration (fly.toml)" in Fly's documentation, as far as init writes them.
# A set lists the allowed values.
FLY_REFERENCE = {
    "app": str,
    "primary_region": str,
    "kill_signal": {"SIGINT", "SIGTERM", "SIGQUIT", "SIGUSR1", "SIGUSR2", "SIGKILL", "SIGSTOP"},
    "kill_timeout": set(range(301)),
    "build": {"dockerfile": str},
    "env": {"DB": str},
    "mounts": {"source": str, "destination": str},
    "deploy": {"strategy": {"rolling", "immediate"}, "max_unavailable": int, "wait_timeout": str},
    "restart": [{"policy": {"always", "never", "on-failure"}}],
    "http_service": {
        "internal_port": int,
        "force_https": bool,
        "auto_stop_machines": {"off", "stop", "suspend"},
        "checks": [{"path": str, "interval": str, "timeout": str, "grace_period": str}],
    },
}
# A web app for BusyBox. Its database has a fixed path, in a volume with its uploads. It does not
# run as root.
APP = {
    "Dockerfile": """FROM scratch
COPY root /
WORKDIR /app
COPY . .
RUN mkdir data && echo shipped >data/old && chown app /app data && chmod +x cgi-bin/notes migrate
VOLUME /app/data
USER app
EXPOSE 3000
CMD ["httpd", "-f", "-p", "3000"]
""",
    "Procfile": "release: ./migrate\n",
    "migrate": """#!/bin/sh
exec sqlite3 -bail -cmd '.timeout 2000' /app/data/app.db 'create table if not exists t(v)'
""",
    "cgi-bin/notes": """#!/bin/sh
sql() { sqlite3 -cmd '.timeout 10000' /app/data/app.db "$1"; }
[ "$REQUEST_METHOD" = GET ] || sql "insert into t values ($QUERY_STRING)"
[ "$REQUEST_METHOD" = GET ] || echo upload >"/app/data/$QUERY_STRING"
printf 'Content-Type: text/plain\\r\\n\\r\\n%s %s' "$(id -u)" "$(sql 'select sum(v) from t')"
""",
    "root/etc/passwd": "root:x:0:0::/root:/bin/sh\napp:x:500:500::/app:/bin/sh\n",
    "root/etc/group": "root:x:0:\napp:x:500:\n",
}


def run(*command: str | Path, **options: Any) -> str:
    return commands.run(*command, **{"timeout": PATIENCE, **options}).strip()


def write(files: dict[str, str]) -> None:
    for path, text in files.items():
        Path(path).parent.mkdir(parents=True, exist_ok=True)
        Path(path).write_text(text)


def init(litefs: Path, *flags: str) -> None:
    """Runs the command twice. It checks litefs.yml with the node's own parser."""
    run(litefs, "init", "--yes", "--name=shop", "--runs-on=all", *flags)
    again = json.loads(run(litefs, "init", "--json"))
    expect(again["outcome"] == "up-to-date", again)


def init_odd_project(litefs: Path, target: str, *flags: str) -> None:
    write({"docker/Dockerfile": "FROM debian\nUSER app\nEXPOSE 3000\n"})
    program = ["--command=app --name \"it's\" '$1'", "--port=3000", "--migrate=app up"]
    database = [f"--database={ODD_NAME}", "--database-env=DB"]
    init(litefs, f"--target={target}", "--image=localhost/litefs", *program, *database, *flags)


def compose_services() -> Any:
    config = ["docker-compose", "--file=compose.litefs.yml", "config"]
    run(*config, "-q")
    # Compose writes `$` as `$$` again.
    return json.loads(run(*config, "--format=json").replace("$$", "$"))["services"]


def compose_accepts_its_file(litefs: Path) -> None:
    need("docker-compose")
    own = "services: {web: {build: {args: [A=1]}, environment: ['KEY=${UNSET:-x}', EMPTY]}}"
    write({"compose.yml": own})
    init_odd_project(litefs, "compose", "--regions=fra,iad,sin,1")
    services = compose_services()
    expect(services.keys() == {"fra", "iad", "sin", "1"}, services)
    builders = [name for name, service in services.items() if "build" in service]
    images = {service["image"] for service in services.values()}
    expect(builders == ["fra"] and len(images) == 1, "the nodes do not share one build")
    expect(services["fra"]["build"]["args"] == {"A": "1"}, services["fra"])
    wanted = {"DB": ODD_PATH, "KEY": "x", "LITEFS_NODE": "sin"}
    expect(wanted.items() <= services["sin"]["environment"].items(), services["sin"])


def helm_accepts_the_chart(litefs: Path) -> None:
    need("helm")
    init_odd_project(litefs, "kubernetes")
    run("helm", "lint", "--strict", "deploy/litefs-chart")
    text = run("helm", "template", "shop", "deploy/litefs-chart", "--set=replicas=5")
    expect("replicas: 5" in text and "{{ d }}" in text, text)


def expect_form(value: Any, form: Any, path: str) -> None:
    if isinstance(form, dict):
        for key in value:
            expect(key in form, f"Fly's reference has no {path}.{key}")
            expect_form(value[key], form[key], f"{path}.{key}")
    elif isinstance(form, list):
        expect(isinstance(value, list), f"{path} is no list")
        for item in value:
            expect_form(item, form[0], path)
    else:
        is_right = value in form if isinstance(form, set) else type(value) is form
        expect(is_right, f"{path} is {value!r}")


def fly_toml_agrees_with_the_reference(litefs: Path) -> None:
    init_odd_project(litefs, "fly", "--regions=fra,ams,cdg")
    config = tomllib.loads(Path("fly.toml").read_text())
    expect_form(config, FLY_REFERENCE, "fly.toml")
    expect(config.keys() == FLY_REFERENCE.keys() and config["env"]["DB"] == ODD_PATH, config)


def systemd_accepts_the_installed_drop_in(litefs: Path) -> None:
    need("systemd-analyze")
    init_odd_project(litefs, "systemd", "--database=data/second.db")
    for _ in range(2):
        run("sh", ".litefs/install.sh", env={**os.environ, "DESTDIR": "to"})
    expect(os.readlink("data/second.db") == "/litefs/second.db", "the link leads elsewhere")
    expect(Path("to/etc/litefs.secret").stat().st_mode & 0o777 == 0o600, "the secret is public")
    expect(not [*Path("to").rglob("*~")], "the second installation replaced a file")
    unit = "./to/etc/systemd/system/litefs.service"
    write({unit: "[Service]\nExecStart=/bin/true\n"})
    complaints = run("sh", "-c", f"systemd-analyze verify {unit} 2>&1")
    expect("app.conf" not in complaints, complaints)


def the_program_gets_its_user_back(litefs: Path) -> None:
    need_root()
    need("setpriv")
    for user, wanted in [("nobody", "65534 65534"), ("501:502", "501 502"), ("501", "501 0")]:
        init_odd_project(litefs, "systemd", f"--user={user}")
        found = run("sh", ".litefs/exec.sh", "sh", "-c", 'echo "$(id -u) $(id -G) $0"', ODD_NAME)
        expect(found == f"{wanted} {ODD_NAME}", found)


@contextlib.contextmanager
def server(*command: str) -> Iterator[None]:
    with open(f"{command[0]}.log", "w") as log:
        process = subprocess.Popen(command, stdout=log, stderr=log)
    try:
        yield
    finally:
        process.kill()
        process.wait()


@contextlib.contextmanager
def api_server() -> Iterator[list[str]]:
    """Gives the beginning of a kubectl command for a new, empty cluster."""
    client, peer, port = f"http://127.0.0.1:{free_port()}", free_port(), free_port()
    token = os.urandom(16).hex()
    write({"tokens.csv": f"{token},check,1,system:masters\n", "kubeconfig": ""})
    run("openssl", "genrsa", "-out", "accounts.key", "2048")
    etcd = [f"--listen-client-urls={client}", f"--advertise-client-urls={client}"]
    api = [
        *[f"--etcd-servers={client}", "--bind-address=127.0.0.1", f"--secure-port={port}"],
        *["--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none", "--cert-dir=certs"],
        *["--token-auth-file=tokens.csv", "--allow-privileged", "--service-account-issuer=check"],
        *[f"--service-account{use}-key-file=accounts.key" for use in ["", "-signing"]],
    ]
    kubectl = [
        *["kubectl", "--kubeconfig=kubeconfig", "--cache-dir=cache", f"--token={token}"],
        *[f"--server=https://127.0.0.1:{port}", "--certificate-authority=certs/apiserver.crt"],
    ]
    with (
        server("etcd", *etcd, f"--listen-peer-urls=http://127.0.0.1:{peer}"),
        server("kube-apiserver", *api),
    ):
        wait_for(
            "the API server",
            lambda: run(*kubectl, "get", "namespace/default"),
            PATIENCE,
            pause=0.5,
            despite=Failure,
        )
        yield kubectl


def an_api_server_accepts_the_manifests_and_the_chart(litefs: Path) -> None:
    need("kube-apiserver", "etcd", "kubectl", "helm", "openssl")
    init_odd_project(litefs, "kubernetes", "--app-image=registry.example.com/shop:1")
    plain = Path("deploy/litefs.k8s.yml").read_text()
    chart = run("helm", "template", "shop", "deploy/litefs-chart")
    with api_server() as kubectl:

        def apply(text: str) -> dict[str, Any]:
            write({"objects.yml": text})
            flags = ["--validate=strict", "--dry-run=server", "--output=json"]
            items = json.loads(run(*kubectl, "apply", "--filename=objects.yml", *flags))["items"]
            return {item["kind"]: item["spec"] for item in items}

        pods = apply(plain)["StatefulSet"]
        expect(apply(chart)["StatefulSet"] == pods, "the chart and the manifests differ")
        variable = pods["template"]["spec"]["containers"][0]["env"][-1]
        expect(variable["value"] == ODD_PATH.replace("$", "$$"), variable)
        try:
            apply(plain.replace("podManagementPolicy", "podManagmentPolicy"))
        except Failure as refusal:
            expect("unknown field" in str(refusal), refusal)
        else:
            raise Failure("the server accepts a misspelt field")


def podman(*arguments: str) -> str:
    return run(*podman_command("../podman"), *arguments)


def build_image(litefs: Path) -> None:
    """Builds the app on this machine's BusyBox and sqlite3, because no image can be pulled."""
    write(APP)
    tools = [str(shutil.which(tool)) for tool in ["busybox", "sqlite3"]]
    listed = subprocess.run(["ldd", *tools, litefs], capture_output=True, text=True).stdout
    libraries = {word for word in listed.split() if word.startswith("/") and ".so" in word}
    for source, path in [*zip(libraries, libraries, strict=True), *[(t, "/bin/") for t in tools]]:
        Path(f"root{path}x").parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(source, f"root{path}")
    for applet in set(run("busybox", "--list").split()) - {"busybox"}:
        Path("root/bin", applet).symlink_to("busybox")
    init(litefs, "--database=data/app.db", "--durability=quorum")
    limits = ["--ulimit=nofile=1024:1024", "--ulimit=nproc=4096:4096"]
    podman("build", "--network=none", "--layers=false", "--tag=shop", *limits, ".")


def remove_container(name: str) -> None:
    """A killed node leaves its mount point immutable, and the driver vfs cannot delete that."""
    podman("stop", "--time=0", name)
    run("sh", "-c", '[ ! -d "$0/litefs" ] || chattr -i "$0/litefs" || true', podman("mount", name))
    podman("rm", "--force", name)


def create_containers(stack: contextlib.ExitStack) -> dict[str, str]:
    """Does what Compose would do, with a bridge for its network. Returns the nodes' addresses."""
    services = compose_services()
    addresses = {name: f"192.0.2.{node_no}" for node_no, name in enumerate(services, 1)}
    network = "ip link add hub up type bridge; ip address add 192.0.2.99/24 dev hub"
    run("sh", "-ec", network)
    for name, service in services.items():
        wire = f"""ip netns add {name}; ip link add {name} type veth peer name eth0 netns {name}
            ip link set {name} master hub up; ip -n {name} link set lo up
            ip -n {name} link set eth0 up; ip -n {name} address add {addresses[name]}/24 dev eth0"""
        run("sh", "-ec", wire)
        podman(
            *["create", f"--name={name}", f"--network=ns:/run/netns/{name}", "--pull=never"],
            *[*LIMITS, "--log-driver=k8s-file"],
            *[f"--add-host={host}:{address}" for host, address in addresses.items()],
            *service_flags(service),
            *[f"--volume={it['source']}:{it['target']}" for it in service["volumes"]],
            f"--volume={Path('litefs.secret').resolve()}:/run/secrets/litefs:ro",
            "shop",
        )
        stack.callback(remove_container, name)
    return addresses


def three_containers_migrate_and_survive_a_kill(litefs: Path) -> None:
    need_root()
    need("podman", "runc", "busybox", "sqlite3", "docker-compose", "curl", "ip")
    os.mkdir("shop")
    with contextlib.chdir("shop"), contextlib.ExitStack() as stack:
        build_image(litefs)
        addresses = create_containers(stack)

        def ask(name: str, path: str, *flags: str) -> str:
            curl = ["curl", "--fail-with-body", "--silent", "--noproxy", "*", "--max-time", "20"]
            return run(*curl, *flags, f"http://{addresses[name]}:8080{path}")

        def start(*names: str) -> None:
            podman("start", *names)
            wait_for(
                "health",
                lambda: all(ask(name, "/litefs/health") for name in addresses),
                PATIENCE,
                pause=0.5,
                despite=Failure,
            )

        def primary() -> str:
            has_role = "test -e /litefs/.primary || echo yes"
            return next(it for it in addresses if podman("exec", it, "sh", "-c", has_role))

        def expect_sum(total: int, *names: str) -> None:
            for name in names:
                found = ask(name, "/cgi-bin/notes", "--header", "Litefs-Consistency: strong")
                expect(found == f"500 {total}", f"{name} has the user and the sum {found}")

        start(*addresses)
        for name in addresses:
            ask(name, "/cgi-bin/notes?1", "--data", "")
        expect_sum(3, *addresses)
        podman("exec", "node1", "sh", "-ec", "litefs status; test ! -e /app/litefs.secret")
        first = primary()
        others = [name for name in addresses if name != first]
        podman("kill", first)
        ask(others[0], "/cgi-bin/notes?10", "--data", "")
        expect_sum(13, *others)
        for name in others:
            files = podman("exec", name, "sh", "-c", "cd /app/data && cat old 1 10").split()
            expect(files == ["shipped", "upload", "upload"], f"{name} has the files {files}")
        start(first)
        expect_sum(13, first)
        expect(primary() != first, "a start without a new migration has moved the role")
        podman("exec", first, "sed", "-i", "s/exists t(v)/exists second(v)/", "/app/migrate")
        podman("exec", first, "litefs", "stamp")
        began = time.monotonic()
        podman("stop", "--time=60", first)
        expect(time.monotonic() - began < 25, "the program did not get SIGTERM")
        start(first)
        expect(primary() == first, "a new migration did not take the role")
        expect_sum(13, *addresses)
        podman("exec", others[0], "sqlite3", "/app/data/app.db", "select * from second")


def install_tools(packages: dict[str, str]) -> None:
    os.environ["PATH"] = f"{TOOLS}/bin:{os.environ['PATH']}"
    missing = [package for tool, package in packages.items() if not (TOOLS / "bin" / tool).exists()]
    if missing and not shutil.which("micromamba"):
        print(f"check-init: without micromamba, these are not installed: {', '.join(missing)}")
    elif missing:
        verb = "install" if (TOOLS / "conda-meta").exists() else "create"
        channel = ["--override-channels", "--channel=conda-forge"]
        subprocess.run(["micromamba", verb, "-qy", f"--prefix={TOOLS}", *channel, *missing])


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("litefs", type=Path, metavar="LITEFS_BINARY")
    parser.add_argument("set", nargs="?", choices=["quick", "all"], default="quick")
    args = parser.parse_args()
    litefs, is_all = args.litefs.resolve(), args.set == "all"
    install_tools(PACKAGES["quick"] | (PACKAGES["all"] if is_all else {}))
    if is_all and os.geteuid() == 0:
        confine("/run", "/dev/shm")
    exit_on_sigterm()
    checks = [
        compose_accepts_its_file,
        helm_accepts_the_chart,
        fly_toml_agrees_with_the_reference,
        systemd_accepts_the_installed_drop_in,
        the_program_gets_its_user_back,
    ]
    if is_all:
        checks.append(an_api_server_accepts_the_manifests_and_the_chart)
        checks.append(three_containers_migrate_and_survive_a_kill)
    outcomes = Outcomes()
    for check in checks:
        with scratch() as folder, contextlib.chdir(folder), outcomes.check(check.__name__):
            check(litefs)
    return outcomes.finish()
