"""Runs all checks of schemathesis against the OpenAPI document of a running node.

It asks a primary and a replica with an admin token, each in a throwaway cluster. All run in a
network of their own, with only loopback and no resolver. hooks.py pins each address to
the node that is asked. The check needs root. The last line is "N passed, N failed, N skipped".
"""

import argparse
import json
import os
import shutil
import socket
import subprocess
from pathlib import Path
from typing import Any

from litefs_tools.harness.backup_clusters import cluster_of
from litefs_tools.harness.checks import Outcomes, exit_on_sigterm
from litefs_tools.harness.commands import run
from litefs_tools.harness.databases import Database
from litefs_tools.harness.errors import Failure, expect
from litefs_tools.harness.namespaces import confine_if_allowed, is_confined
from litefs_tools.harness.nodes import Node, make_secret
from litefs_tools.harness.processes import scratch

HOOKS = Path(__file__).with_name("hooks.py")
DB = "app.db"
TARGETS = ["primary", "replica"]
FLAGS = ["--checks=all", "--continue-on-failure", "--seed=1", "--max-examples=25"]
FLAGS += ["--generation-database=none", "--request-timeout=60"]
ACCEPTED = ["2xx", "401", "403", "404", "409", "429"]  # the defaults, without 3xx and 5xx


def remove_resolver(top: Path) -> None:
    if not is_confined() or [name for _, name in socket.if_nameindex()] != ["lo"]:
        raise Failure("this machine allows no network namespace with only loopback; run as root")
    for name, text in (("resolv.conf", ""), ("nsswitch.conf", "hosts: files\n")):
        if os.path.exists(f"/etc/{name}"):
            (top / name).write_text(text)
            run("mount", "--bind", top / name, f"/etc/{name}")
    if os.path.isdir("/run/nscd"):
        run("mount", "-t", "tmpfs", "tmpfs", "/run/nscd")


def settings(document: dict[str, Any]) -> str:
    """Returns schemathesis.toml. Each exception follows from the document."""
    text = ""
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            responses = operation["responses"]
            text += f'[[operations]]\ninclude-name = "{method.upper()} {path}"\n'
            if operation.get("x-endless"):
                text += "enabled = false\n"
            # Only the statuses that the route names may be above 499, or refuse a valid request.
            named = [status for status in responses if status.isdigit()]
            below_500 = json.dumps(["2xx", "3xx", "4xx", *named])
            text += f"checks.not_a_server_error.expected-statuses = {below_500}\n"
            accepted = json.dumps(ACCEPTED + named)
            text += f"checks.positive_data_acceptance.expected-statuses = {accepted}\n"
    return text


def passes(node: Node, url: str, flags: list[str]) -> bool:
    (node.home / "schemathesis.toml").write_text(settings(node.ask("/v1/openapi.json")))
    env = {"SCHEMATHESIS_HOOKS": str(HOOKS), "NODE_URL": node.url, "DATABASE": DB}
    env = {**os.environ, **env, "PYTHONDONTWRITEBYTECODE": "1"}
    command = ["st", "run", f"{url}/v1/openapi.json", *FLAGS, *flags]
    return subprocess.run(command, cwd=node.home, env=env).returncode == 0


def guard(litefs: Path, top: Path) -> tuple[dict[str, str], list[str]]:
    """Returns the section `security`, and the flags of a client with an admin token."""
    security = make_secret(litefs, top)
    token = (top / "admin.token").read_text().strip()
    return security, [f"--tls-verify={top}/ca.pem", f"--header=Authorization: Bearer {token}"]


def check(litefs: Path, target: str, flags: list[str]) -> None:
    with scratch() as top:
        security, credentials = guard(litefs, top)
        config = {"backup": {"url": f"file://{top}/backup"}, "security": security}
        with cluster_of(litefs, top, 3, config) as cluster:
            Database(cluster.find_primary(), DB).create().insert()
            cluster.catch_up(DB)
            node = cluster.replicas()[0] if target == "replica" else cluster.find_primary()
            has_passed = passes(node, f"https://127.0.0.1:{node.port}", credentials + flags)
            for each in cluster.nodes:
                each.process.check_is_running()
                if "panicked" in each.process.logged():
                    raise each.process.failure("has panicked")
    expect(has_passed, "schemathesis has failed; see above")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("litefs", type=Path, metavar="LITEFS_BINARY")
    parser.add_argument("--only", choices=TARGETS)
    parser.epilog = "Other flags go to `st run`, such as --seed=2 or --max-examples=100."
    args, flags = parser.parse_known_args()
    if not shutil.which("st"):
        parser.error("schemathesis is missing; `make e2e PART=openapi` installs it")
    confine_if_allowed()
    exit_on_sigterm()
    outcomes = Outcomes()
    with scratch() as top:
        remove_resolver(top)
        for target in [args.only] if args.only else TARGETS:
            with outcomes.check(target):
                check(args.litefs.resolve(), target, flags)
    return outcomes.finish()
