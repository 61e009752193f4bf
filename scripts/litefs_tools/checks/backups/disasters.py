"""All nodes and disks are lost, and empty machines come back from the backup."""

import time
from pathlib import Path
from typing import Any

from litefs_tools.harness.backup_clusters import problem_of
from litefs_tools.harness.commands import attempt, output, run
from litefs_tools.harness.databases import Database, writing
from litefs_tools.harness.errors import expect
from litefs_tools.harness.nodes import Cluster, Node
from litefs_tools.harness.relay import Fault
from litefs_tools.harness.waiting import wait_for

from .fixture import DB, BackupFixture, expect_refusal, quick

IF_EMPTY = {"restore": "if-empty", "interval": "1s"}
# The interval, and the time of one upload on a busy machine.
MOST_LOST_SECONDS = 1 + 1.5
SECRET_ROW = "a row that nobody may read"


def filling_count(*nodes: Node) -> int:
    return sum(node.log.read_text().count("filling the cluster") for node in nodes)


def lose_and_refill(fixture: BackupFixture, **settings: Any) -> tuple[Cluster, str]:
    lost = fixture.start(fixture.cluster(3, IF_EMPTY, **settings))
    (lost.find_primary().mount / "tenants").mkdir()
    idle = Database(lost.find_primary(), "tenants/idle.db").create(512, "delete").insert()
    db = Database(lost.find_primary(), DB).create()
    with writing(db, f"insert into t(x) values ('{SECRET_ROW}')") as states:
        # The loss comes shortly before an upload.
        wait_for("a few uploads", lambda: states[-1].time - states[0].time > 3.7)
    lost_at = time.time()
    lost.crash()
    cluster = fixture.start(fixture.cluster(3, IF_EMPTY, **settings))
    for name in [DB, "tenants/idle.db"]:
        cluster.catch_up(name)
    found = Database(cluster.find_primary(), DB).state()
    expect(found.key() in [state.key() for state in states], f"the cluster never was at {found}")
    lost_seconds = max([lost_at - state.time for state in states if state.txid > found.txid] + [0])
    figures = f"the last {lost_seconds:.1f} s were lost"
    expect(lost_seconds < MOST_LOST_SECONDS, figures)
    for node in cluster.nodes:
        expect(Database(node, "tenants/idle.db").state().key() == idle.key(), "idle.db differs")
    expect(filling_count(*cluster.nodes) == 1, "not exactly one node has filled the cluster")
    return cluster, figures


@quick
def a_lost_cluster_is_back_from_its_backup_once(fixture: BackupFixture) -> str:
    cluster, figures = lose_and_refill(fixture)
    db = Database(cluster.find_primary(), DB)
    db.insert()
    fixture.expect_backed_up(db)
    expect(db.node.metric("litefs_backup_snapshots_total") == 0, "the backup has begun again")

    newcomer = Node(fixture.litefs, fixture.top / "later/d")
    settings = {"backup": {"url": fixture.url, **IF_EMPTY}, "lease": {"candidate": True}}
    newcomer.configure(cluster.nodes, settings)
    fixture.callback(newcomer.stop)
    newcomer.start()
    wait_for("the new node", lambda: newcomer.position(DB) == db.node.position(DB))
    expect(filling_count(newcomer) == 0, "a node beside nodes with data has restored")
    newcomer.crash()

    state = db.insert()
    cluster.catch_up(DB)
    cluster.crash()
    for node in cluster.nodes:
        node.start()
    found = Database(cluster.find_primary(), DB).state()
    expect(found.key() == state.key(), f"a restart has changed {state} to {found}")
    expect(filling_count(*cluster.nodes) == 1, "a restart has filled the cluster again")
    return figures


def new_key(fixture: BackupFixture, name: str) -> Path:
    run(fixture.litefs, "secret", "new", fixture.top / name)
    return fixture.top / name


@quick
def a_lost_cluster_is_back_from_an_encrypted_backup(fixture: BackupFixture) -> str:
    key = new_key(fixture, "key")
    cluster, figures = lose_and_refill(fixture, data={"encryption-key-file": str(key)})
    db = Database(cluster.find_primary(), DB)
    state = db.insert()
    db.node.cli("backup", "now")
    for name in fixture.store.keys(f"{fixture.path}/"):
        content = fixture.store.request("GET", name)
        for plain in [SECRET_ROW.encode(), b"SQLite format 3", b"CREATE TABLE"]:
            expect(plain not in content, f"{name} has the text {plain!r}")
    expect_refusal(fixture.try_restore(), "--key-file")
    expect_refusal(fixture.try_restore("--key-file", new_key(fixture, "wrong")), "key")
    expect(fixture.restore("--key-file", key) == state.key(), "the restored file differs")
    return figures


@quick
def a_backup_stays_readable_when_the_key_changes(fixture: BackupFixture) -> None:
    key, new = new_key(fixture, "key"), new_key(fixture, "new")
    node, db = fixture.single(data={"encryption-key-file": str(key)})
    states = [db.insert()]
    node.stop()
    key.write_text(new.read_text() + key.read_text())
    node.start()
    wait_for("the restart", node.is_primary)
    states.append(db.insert())
    node.cli("backup", "now")
    node.cli("backup", "verify")
    for state in states:
        found = fixture.restore("--key-file", key, "--txid", state.txid)
        expect(found == state.key(), f"{state} differs")
    expect_refusal(fixture.try_restore("--key-file", new, "--txid", states[0].txid), "--key-file")


@quick
def a_recovery_brings_back_the_settings_and_keeps_the_backup_through_a_handoff(
    fixture: BackupFixture,
) -> None:
    lost = fixture.start(fixture.cluster(3, IF_EMPTY))
    db = Database(lost.find_primary(), DB).create()
    db.node.cli("cluster", "durability", "gated")
    db.node.cli("backup", "now")
    lost.crash()
    fixture.relay.fail(Fault.OUTAGE, "PUT")  # the first primary cannot take the backup
    cluster = fixture.start(fixture.cluster(3, IF_EMPTY))
    expect(cluster.find_primary().cli("status")["durability"] == "gated", "the durability is lost")
    successor = cluster.replicas()[0]
    cluster.find_primary().cli("handoff", "--to", successor.name)
    wait_for("the handoff", successor.is_primary)
    fixture.relay.heal()
    wait_for("an upload", lambda: not successor.attempt("backup", "now").returncode, 30)


@quick
def the_status_says_why_a_recovery_fails(fixture: BackupFixture) -> None:
    fixture.relay.fail(Fault.OUTAGE)
    cluster = fixture.cluster(1, IF_EMPTY)
    fixture.callback(cluster.crash)
    (node := cluster.nodes[0]).start()
    wait_for("the reason", lambda: "cannot fill" in node.attempt("status").stdout)
    expect_refusal(node.attempt("backup", "status"), "cannot fill")


@quick
def a_recovery_without_a_majority_names_the_newer_state_of_the_backup(
    fixture: BackupFixture,
) -> None:
    cluster = fixture.start(fixture.cluster(3))
    db, survivor = Database(cluster.find_primary(), DB).create(), cluster.replicas()[0]
    cluster.catch_up(DB)
    survivor.crash()
    db.insert()
    rows = db.rows()
    db.node.cli("backup", "now")
    cluster.crash()
    survivor.start()
    wait_for("the survivor", lambda: "no primary" in survivor.attempt("backup", "status").stderr)
    said = output(survivor.attempt("cluster", "recover", "--yes"))
    command = next(line for line in said.splitlines() if "litefs restore" in line)
    wait_for("the problem", lambda: "behind its backup" in (problem_of(survivor) or ""))
    survivor.cli(*command.split()[1:])
    expect(Database(survivor, DB).rows() == rows, "the printed command gives other rows")
    expect(problem_of(survivor) is None, f"the problem stays: {problem_of(survivor)}")


@quick
def an_old_machine_is_not_recovered_beside_the_cluster_that_has_replaced_it(
    fixture: BackupFixture,
) -> None:
    lost = fixture.start(fixture.cluster(3, IF_EMPTY))
    old = Database(lost.find_primary(), DB).create().node
    old.cli("backup", "now")
    lost.crash()
    fixture.start(fixture.cluster(1, IF_EMPTY)).find_primary().cli("backup", "now")
    old.start()
    wait_for("the old machine", lambda: "no primary" in old.attempt("backup", "status").stderr)
    expect_refusal(old.attempt("cluster", "recover", "--yes"), "second primary", "--force")
    expect(not old.is_primary(), "the refused recovery has made a primary")
    expect(not old.attempt("cluster", "recover", "--yes", "--force").returncode, "--force fails")
    wait_for("the refusal", lambda: "belongs to cluster" in (problem_of(old) or ""))


@quick
def a_node_that_a_recovery_has_shut_out_is_not_recovered_too(fixture: BackupFixture) -> None:
    cluster = fixture.start(fixture.cluster(3))
    old, survivor = Database(cluster.find_primary(), DB).create().node, cluster.replicas()[0]
    cluster.catch_up(DB)
    cluster.crash()
    survivor.start()
    wait_for("the survivor", lambda: "no primary" in survivor.attempt("backup", "status").stderr)
    survivor.attempt("cluster", "recover", "--yes")
    wait_for("an upload", lambda: not survivor.attempt("backup", "now").returncode)
    survivor.crash()
    old.start()
    wait_for("the old machine", lambda: "no primary" in old.attempt("backup", "status").stderr)
    expect_refusal(old.attempt("cluster", "recover", "--yes"), "has gone on without", "--force")


@quick
def a_primary_that_stood_still_during_a_recovery_does_not_get_the_backup_back(
    fixture: BackupFixture,
) -> None:
    old, db = fixture.single()
    old.cli("backup", "now")
    old.pause()
    paused_at = time.monotonic()
    new = fixture.start(fixture.cluster(1, IF_EMPTY)).find_primary()
    state = Database(new, DB).insert()
    new.cli("backup", "now")
    new.crash()
    wait_for("a standstill of some seconds", lambda: time.monotonic() - paused_at > 3)
    old.resume()
    wait_for("the old primary", old.is_primary)
    db.insert()
    expect_refusal(old.attempt("backup", "now"), "was filled from it")
    expect(fixture.restore() == state.key(), "the newest state is not the recovered cluster's")


@quick
def the_past_of_a_private_database_stays_private_when_its_name_is_used_again(
    fixture: BackupFixture,
) -> None:
    node, db = fixture.single()
    (node.mount / DB).chmod(0o600)
    state = db.insert()
    node.cli("backup", "now")
    for path in node.mount.glob(f"{DB}*"):
        if not path.name.endswith("-pos"):
            path.unlink(missing_ok=True)
    Database(node, DB).create()
    node.cli("backup", "now")
    node.cli("branch", DB, "past.db", "--at", state.txid)
    node.cli("branch", DB, "present.db")
    modes = [(node.mount / name).stat().st_mode & 0o004 for name in ["past.db", "present.db"]]
    expect(modes == [0, 4], f"others may read the past and the present: {modes}")


@quick
def a_lost_upload_fails_the_commands_that_read_the_backup_without_a_node(
    fixture: BackupFixture,
) -> None:
    directory = fixture.use_directory()
    node, db = fixture.single()
    node.cli("backup", "now")
    db.insert()
    node.stop()
    max(directory.glob(f"**/{DB}/ltx/0/*")).unlink()
    for command in ["verify", "list"]:
        done = attempt(fixture.litefs, "backup", command, "--from", fixture.url)
        expect_refusal(done, "files are missing")


@quick
def the_list_says_that_another_history_lacks_its_last_states(fixture: BackupFixture) -> None:
    directory = fixture.use_directory()
    node, db = fixture.single()
    states, uploads = [], []
    for _ in range(3):
        states.append(db.insert())
        node.cli("backup", "now")
        uploads.append(max(directory.glob(f"**/{DB}/ltx/0/*")))
    node.stop()
    stranger = fixture.start(fixture.cluster()).find_primary()
    Database(stranger, DB).create(512)
    stranger.cli("backup", "now", "--take-over")
    expect(not stranger.attempt("backup", "list").stderr, "a whole history counts as cut")
    uploads[1].unlink()
    (history,) = stranger.cli("backup", "list")["databases"][0]["histories"]
    expect(history["isCut"], f"the history counts as whole: {history}")
    options = ("--history", history["history"], "--txid", history["newest"]["txid"])
    said = stranger.attempt("backup", "list").stderr
    expect(" ".join(map(str, options)) in said, f"the list says: {said}")
    expect(fixture.restore(*options) == states[0].key(), "those options restore another state")
