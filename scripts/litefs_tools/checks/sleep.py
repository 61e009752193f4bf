"""Lets systemd's socket activation wake a sleeping cluster, with the units of examples/deploy.

Each of four machines is a container with systemd as process 1. Three vote, and one follows.
The last line is "N passed, N failed, N skipped".
"""

import argparse
import contextlib
import http.client
import json
import shutil
import tempfile
import time
from pathlib import Path

from litefs_tools.harness.checks import Outcomes, exit_on_sigterm, need, skip_all, why_no_mount
from litefs_tools.harness.commands import run
from litefs_tools.harness.errors import Skip, expect
from litefs_tools.harness.namespaces import confine
from litefs_tools.harness.paths import TOP
from litefs_tools.harness.podman import SYSTEMD, shell, systemd_container, systemd_root
from litefs_tools.harness.waiting import PATIENCE, wait_for

ADDRESSES = {f"n{no}": f"10.89.8.{no}" for no in range(1, 5)}
*VOTERS, FOLLOWER = ADDRESSES
CONFIG = """
data: {dir: /var/lib/litefs}
fuse: {dir: /litefs}
lease:
  type: raft
  hostname: NAME
  candidate: IS_CANDIDATE
  advertise-url: "http://NAME:20202"
  peers: ["http://n1:20202", "http://n2:20202", "http://n3:20202"]
durability: gated
release: v1
deploy: {check: /}
proxy: {addr: "127.0.0.1:8080", target: "127.0.0.1:3000", db: app.db}
sleep: {after: 3s, wake: "http://{hostname}/litefs/health"}
exec:
  - {cmd: "python3 /shared/app.py migrate", migrate: true, if-candidate: true}
  - {cmd: "python3 /shared/app.py serve"}
"""
# A POST adds a row, and each response has their number. The server's end waits for a file `hold`.
PROGRAM = """
import http.server, os, signal, sqlite3, sys, time
def run(sql):
    with sqlite3.connect("/litefs/app.db", timeout=30) as db: return db.execute(sql).fetchall()
if sys.argv[1] == "migrate":
    run("CREATE TABLE IF NOT EXISTS t(v)")
    print("v1", file=open("/shared/migrations", "a"))
    sys.exit()
def end(*_):
    while os.path.exists("/shared/hold"): time.sleep(0.05)
    os._exit(0)
signal.signal(signal.SIGTERM, end)
class Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if self.command == "POST": run("INSERT INTO t VALUES(1)")
        count = run("SELECT count(*) FROM t")[0][0]
        self.send_response_only(200), self.end_headers(), self.wfile.write(b"%d" % count)
    do_POST = do_GET
http.server.ThreadingHTTPServer(("127.0.0.1", 3000), Page).serve_forever()
"""


def make_network() -> None:
    run("ip", "link", "add", "br0", "up", "type", "bridge")
    run("ip", "addr", "add", "10.89.8.254/24", "dev", "br0")
    for name, address in ADDRESSES.items():
        run("ip", "netns", "add", name)
        run("ip", "link", "add", name, "type", "veth", "peer", "name", "eth0", "netns", name)
        run("ip", "link", "set", name, "master", "br0", "up")
        run("ip", "-n", name, "addr", "add", f"{address}/24", "dev", "eth0")
        for device in ["lo", "eth0"]:
            run("ip", "-n", name, "link", "set", device, "up")


def make_root(name: str, secret: Path) -> Path:
    root, examples = systemd_root(name), TOP / "examples/deploy"
    units = root / "etc/systemd/system"
    (units / "litefs.service.d").mkdir(parents=True)
    for unit in [examples / "litefs.service", *examples.glob("sleep/litefs-front.*")]:
        shutil.copy(unit, units)
    shutil.copy(examples / "sleep/sleep.conf", units / "litefs.service.d")
    config = CONFIG.replace("NAME", name).replace("IS_CANDIDATE", str(name in VOTERS).lower())
    (root / "etc/litefs.yml").write_text(config)
    shutil.copy(secret, root / "etc")
    return root


class Site:
    """The machines, and the number of rows that visitors were told of."""

    def __init__(self, stack: contextlib.ExitStack, litefs: Path) -> None:
        self.shared, self.row_count = Path("shared").resolve(), 0
        self.shared.mkdir()
        (self.shared / "app.py").write_text(PROGRAM)
        secret = Path("litefs.secret")
        run(litefs, "secret", "new", secret)
        make_network()
        self.machines: dict[str, str] = {}
        for name in ADDRESSES:
            machine = systemd_container(
                make_root(name, secret),
                *[f"--network=ns:/run/netns/{name}", f"--volume={self.shared}:/shared"],
                *[f"--add-host={other}:{address}" for other, address in ADDRESSES.items()],
                f"--volume={litefs}:/usr/local/bin/litefs:ro",
            )
            self.machines[name] = stack.enter_context(machine)

    def sh(self, name: str, script: str) -> str:
        return shell(self.machines[name], script)

    def show(self, name: str, key: str) -> str:
        return self.sh(name, f"systemctl show --value --property={key} litefs")

    def send(self, name: str, method: str) -> http.client.HTTPConnection:
        connection = http.client.HTTPConnection(ADDRESSES[name], timeout=PATIENCE)
        connection.request(method, "/")
        self.row_count += method == "POST"
        return connection

    def expect_response(self, connection: http.client.HTTPConnection) -> None:
        with contextlib.closing(connection):
            response = connection.getresponse()
            found = (response.status, response.read().decode())
        expect(found == (200, str(self.row_count)), f"{found} with {self.row_count} rows")

    def visit(self, name: str, method: str) -> str:
        """Sends one request, and never a second. Returns its time."""
        began = time.monotonic()
        self.expect_response(self.send(name, method))
        return f"{time.monotonic() - began:.1f} s"

    def await_state(self, names: list[str], state: str) -> None:
        def is_so() -> bool:
            return all(self.show(name, "ActiveState") == state for name in names)

        wait_for(f"{names} to be {state}", is_so, pause=0.3)

    def await_sleep(self) -> None:
        # The voters end last, and a follower that is left would wake them.
        self.await_state([FOLLOWER, *VOTERS], "inactive")
        for name in ADDRESSES:
            journal = self.sh(name, "journalctl --unit=litefs --output=cat _PID=1")
            expect("Failed with result" not in journal, f"{name}: {journal}")
            expect(self.show(name, "ExecMainStatus") == "0", f"{name} has not ended with 0")

    def a_new_cluster_serves_and_falls_asleep(self) -> None:
        for name in ADDRESSES:
            self.sh(name, "systemctl enable --now litefs-front.socket")
        self.sh(VOTERS[0], "systemctl start litefs")
        wait_for("the migration", (self.shared / "migrations").exists)
        self.visit(FOLLOWER, "POST")
        self.await_sleep()

    def a_write_at_the_follower_wakes_the_voters(self) -> str:
        took = self.visit(FOLLOWER, "POST")
        self.await_sleep()
        return took

    def a_write_at_a_voter_wakes_the_others(self) -> str:
        took = self.visit(VOTERS[1], "POST")
        self.await_sleep()
        return took

    def the_woken_follower_shows_the_write_that_it_slept_through(self) -> str:
        return self.visit(FOLLOWER, "GET")

    def a_visitor_who_comes_while_the_voters_stop_is_served(self) -> None:
        self.await_state([FOLLOWER], "inactive")
        (self.shared / "hold").touch()
        self.await_state(VOTERS, "deactivating")
        connection = self.send(VOTERS[2], "POST")
        (self.shared / "hold").unlink()
        self.expect_response(connection)
        self.await_sleep()

    def no_wake_was_a_deploy_or_an_incident(self) -> None:
        self.visit(VOTERS[0], "GET")
        incidents = self.sh(VOTERS[0], "/usr/local/bin/litefs incidents --json")
        expect(json.loads(incidents)["incidents"] == [], incidents)
        migrations = (self.shared / "migrations").read_text()
        expect(migrations == "v1\n", f"the migration ran for {migrations.split()}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("litefs", type=Path)
    litefs, outcomes = parser.parse_args().litefs.resolve(), Outcomes()
    try:
        need("podman", "runc", "chattr", "ip", SYSTEMD, "/usr/bin/python3")
    except Skip as reason:
        return skip_all(str(reason))
    if why := why_no_mount():
        return skip_all(why)
    confine("/run", "/dev/shm")
    exit_on_sigterm()
    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="check-sleep-"))
        stack.enter_context(contextlib.chdir(folder))
        site = Site(stack, litefs)
        outcomes.check_in_turn(
            "systemd",
            [
                site.a_new_cluster_serves_and_falls_asleep,
                site.a_write_at_the_follower_wakes_the_voters,
                site.a_write_at_a_voter_wakes_the_others,
                site.the_woken_follower_shows_the_write_that_it_slept_through,
                site.a_visitor_who_comes_while_the_voters_stop_is_served,
                site.no_wake_was_a_deploy_or_an_incident,
            ],
        )
        for name in ADDRESSES if outcomes["failed"] else []:
            print(name, site.sh(name, "journalctl --lines=80 --output=short-precise"), sep="\n")
    return outcomes.finish()
