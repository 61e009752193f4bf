"""Past states come back into a running cluster: `restore --into-cluster`, and `branch`."""

import os
import shlex
import shutil
from typing import Any

from litefs_tools.harness.commands import attempt, run
from litefs_tools.harness.databases import Database, State, timestamp, writing
from litefs_tools.harness.errors import Skip, expect
from litefs_tools.harness.machines import mounted
from litefs_tools.harness.nodes import Cluster
from litefs_tools.harness.relay import Fault
from litefs_tools.harness.waiting import wait_for

from .fixture import DB, BackupFixture, expect_refusal, quick, slow


def expect_rows(cluster: Cluster, name: str, rows: list[tuple[int, bytes]]) -> None:
    cluster.catch_up(name)
    for node in cluster.nodes:
        db = Database(node, name)
        expect(db.rows() == rows, f"{name} has other rows on {node.name}")
        expect(db.query("pragma integrity_check") == "ok", f"{name} is damaged on {node.name}")


def restore_and_undo(fixture: BackupFixture, mode: str, **settings: Any) -> None:
    cluster = fixture.start(fixture.cluster(3, **settings))
    db, replica = Database(cluster.find_primary(), DB).create(mode=mode), cluster.replicas()[0]
    past, past_rows = db.insert(50), db.rows()
    db.execute("delete from t where id > 5")
    present_rows = db.rows()
    cluster.catch_up(DB)
    readers = [fixture.enter_context(Database(node, DB).connect()) for node in cluster.nodes]

    def counts() -> set[int]:
        return {reader.execute("select count(*) from t").fetchone()[0] for reader in readers}

    expect(counts() == {5}, "the readers do not see the present")
    done = replica.cli("restore", "--db", DB, "--txid", past.txid, "--into-cluster")
    expect_rows(cluster, DB, past_rows)
    expect(counts() == {50}, "an open reader does not see the restored rows")
    expect(int(db.state().txid, 16) == int(past.txid, 16) + 2, "the restore is not one transaction")
    undo = shlex.split(done["undo"])
    expect(undo[-2:] == ["--url", replica.url], f"the command names another node: {undo}")
    run(fixture.litefs, *undo[1:])
    expect_rows(cluster, DB, present_rows)
    expect(counts() == {5}, "an open reader does not see the rows after the undo")
    db.insert()
    fixture.expect_backed_up(db)


@quick
def a_restore_into_the_cluster_reaches_open_readers_and_can_be_undone(
    fixture: BackupFixture,
) -> None:
    restore_and_undo(fixture, "wal")


@quick
def a_restore_into_a_cluster_with_quorum_can_be_undone(fixture: BackupFixture) -> None:
    restore_and_undo(fixture, "delete", durability="quorum")


def expect_branch(cluster: Cluster, name: str, state: State, source: str, *at: str) -> None:
    done = cluster.replicas()[0].cli("branch", DB, name, *at)
    expect((done["txid"], done["source"]) == (state.txid, source), f"{name}: {done}, not {state}")
    branch = Database(cluster.find_primary(), name)
    expect(branch.state().digest == state.digest, f"{name} has other pages than {state}")
    expect_rows(cluster, name, branch.rows())


def branch_from_everywhere(fixture: BackupFixture, **settings: Any) -> None:
    """The cluster is filled from a backup, so only the backup has the older states."""
    node, db = fixture.single()
    old = db.insert(20)
    db.insert(20)
    node.stop()
    cluster = fixture.start(fixture.cluster(3, {"restore": "if-empty"}, **settings))
    db = Database(cluster.find_primary(), DB)
    recent, present = db.insert(20), db.insert(20)
    expect_branch(cluster, "present.db", present, "log")
    with writing(db) as states:
        expect_branch(cluster, "recent.db", recent, "log", "--at", recent.txid)
        expect_branch(cluster, "by/time.db", recent, "log", "--at", timestamp(recent.time))
        expect_branch(cluster, "old.db", old, "backup", "--at", old.txid)
        txid = cluster.replicas()[1].cli("branch", DB, "moving.db")["txid"]
    branch = Database(db.node, "moving.db")
    found = (txid, branch.state().digest)
    expect(found in [(s.txid, s.digest) for s in states], "a branch under writes is not exact")
    expect_refusal(db.node.attempt("branch", DB, "old.db"), "exists")
    branch.insert()
    expect(db.state().key() == states[-1].key(), "a write to the branch has changed the original")
    expect_rows(cluster, "moving.db", branch.rows())
    fixture.expect_backed_up(branch)


@quick
def branches_of_the_present_and_the_past_are_exact_on_all_nodes(fixture: BackupFixture) -> None:
    branch_from_everywhere(fixture)


@quick
def branches_are_exact_with_quorum(fixture: BackupFixture) -> None:
    branch_from_everywhere(fixture, durability="quorum")


@slow
def a_branch_shares_blocks_on_xfs(fixture: BackupFixture) -> str:
    if not shutil.which("mkfs.xfs") or not os.path.exists("/dev/loop-control"):
        raise Skip("this needs mkfs.xfs and loop devices")
    run("truncate", "--size=1G", image := fixture.top / "xfs")
    run("mkfs.xfs", "-q", "-m", "reflink=1", image)
    cluster = fixture.cluster()
    data = fixture.enter_context(mounted(cluster.nodes[0].data, "-o", "loop", image))
    db = Database(fixture.start(cluster).find_primary(), DB).create()
    db.grow(100)
    past = db.insert()
    present = db.insert()
    figures = []
    for name, state, at in [("present.db", present, []), ("past.db", past, ["--at", past.txid])]:
        run("sync", "--file-system", data)
        before = shutil.disk_usage(data).used
        db.node.cli("branch", DB, name, *at)
        run("sync", "--file-system", data)
        grown_mb = (shutil.disk_usage(data).used - before) / 1e6
        figures.append(f"{name} of 100 MB takes {grown_mb:.0f} MB")
        expect(grown_mb < 20, figures[-1])
        expect(Database(db.node, name).state().digest == state.digest, f"{name} differs")
    return ", ".join(figures)


def make_private(db: Database) -> None:
    os.chown(db.path, 1234, 1234)
    db.path.chmod(0o600)


@quick
def a_private_database_stays_private_in_a_restore_a_branch_and_a_staging_copy(
    fixture: BackupFixture,
) -> None:
    node, db = fixture.single()
    make_private(db)
    txid = db.insert().txid
    node.cli("backup", "now")
    db.path.unlink()
    node.cli("branch", DB, "past.db", "--at", txid)
    node.cli("restore", "--db", DB, "--txid", txid, "--into-cluster")
    node.cli("backup", "now")
    staging = fixture.start(fixture.cluster(backup={"url": ""})).find_primary()
    Database(staging, DB).create()
    staging.cli("restore", "--all", "--from", fixture.url, "--into-cluster")
    for path in [it.mount / name for it in [node, staging] for name in [DB, "past.db"]]:
        found = path.stat()
        expect((found.st_mode & 0o777, found.st_uid) == (0o600, 1234), f"{path} is not private")


@quick
def only_the_feed_of_a_public_database_is_open_to_other_users(fixture: BackupFixture) -> None:
    node, db = fixture.single()
    other = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups")
    listen = (*other, "curl", "-sm2", "-w", "%{http_code}", f"{node.url}/v1/changes?db={DB}")
    expect(attempt(*listen).stdout.endswith("200"), "the feed of a public database is refused")
    make_private(db)
    expect(attempt(*listen).stdout.endswith("401"), "the feed of a private database is open")


@quick
def a_restore_from_a_url_prints_an_undo_only_if_there_is_a_state_to_go_back_to(
    fixture: BackupFixture,
) -> None:
    directory = fixture.use_directory()
    node, db = fixture.single()
    run("cp", "-a", directory, other := fixture.top / "other")
    restore = ("restore", "--db", DB, "--from", f"file://{other}", "--into-cluster")
    db.insert()
    rows = db.rows()
    run(fixture.litefs, *shlex.split(node.cli(*restore)["undo"])[1:])
    expect(db.rows() == rows, "the undo gives other rows")
    db.path.unlink()
    expect(node.cli(*restore)["undo"] is None, "an undo of a removed database is promised")


@quick
def a_damaged_page_does_not_block_a_restore(fixture: BackupFixture) -> None:
    """A cluster that was filled from its backup has no log that could mend the page."""
    old, db = fixture.single()
    db.execute("insert into t(x) values ('good-good')")
    old.stop()
    node = fixture.start(fixture.cluster(backup={"restore": "if-empty"})).find_primary()
    wait_for("the backup", lambda: not node.attempt("backup", "now").returncode)
    node.stop()
    found = (file := node.data / "files" / DB).stat()
    file.write_bytes(file.read_bytes().replace(b"good-good", b"evil-evil"))
    os.utime(file, ns=(found.st_atime_ns, found.st_mtime_ns))
    node.start()
    wait_for("the restart", node.is_primary)
    node.cli("restore", "--db", DB, "--timestamp", "now", "--into-cluster")
    expect(Database(node, DB).query("select x from t") == "good-good", "the page stays damaged")


@quick
def a_past_state_is_refused_while_the_primary_has_never_read_its_backup(
    fixture: BackupFixture,
) -> None:
    node, db = fixture.single()
    past = db.insert()
    db.insert()
    fixture.expect_backed_up(db)
    fixture.relay.fail(Fault.OUTAGE)
    node.crash()
    node.start()
    wait_for("the restart", node.is_primary)
    node.cli("branch", DB, "present.db")
    for at in (past.txid, timestamp(past.time)):
        expect_refusal(node.attempt("branch", DB, "past.db", "--at", at), "not read its backup")
    fixture.relay.heal()
    node.cli("branch", DB, "past.db", "--at", past.txid)
