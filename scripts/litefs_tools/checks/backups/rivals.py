"""A backup has one writer. Old primaries and copies of the cluster spoil nothing."""

import secrets
import subprocess
from typing import Any

from litefs_tools.harness.backup_clusters import problem_of
from litefs_tools.harness.commands import run
from litefs_tools.harness.databases import Database, timestamp
from litefs_tools.harness.errors import expect
from litefs_tools.harness.nodes import Node
from litefs_tools.harness.relay import Fault
from litefs_tools.harness.waiting import wait_for

from .fixture import DB, BackupFixture, expect_refusal, quick


def release_after_failover(fixture: BackupFixture, is_diverged: bool, writes_first: bool) -> None:
    """An upload of the old primary arrives after the new primary has taken the backup over."""
    cluster, relay = fixture.start(fixture.cluster(3)), fixture.relay
    old, replicas = cluster.find_primary(), cluster.replicas()
    db = Database(old, DB).create()
    states = [db.insert()]
    old.cli("backup", "now")
    cluster.catch_up(DB)
    relay.rule = lambda r: Fault.HELD if r.kind == "PUT" and ".ltx" in r.path else None
    for node in replicas if is_diverged else []:
        node.kill()
    last = db.insert()
    wait_for("the upload", lambda: relay.held)
    if not is_diverged:
        cluster.catch_up(DB)
        states.append(last)
    old.pause()
    relay.heal()
    for node in replicas if is_diverged else []:
        node.stop()
        node.start()
    db = Database(cluster.find_primary(), DB)
    if writes_first:
        states.append(db.insert())
    fixture.expect_backed_up(db)
    relay.release()
    wait_for("the late upload", lambda: relay.held_statuses)
    old.resume()
    wait_for("the old primary to step down", lambda: not old.is_primary())
    cluster.catch_up(DB)
    expect(fixture.restore() == states[-1].key(), f"the late upload counts: {relay.held_statuses}")
    states.append(db.insert())
    fixture.expect_backed_up(db)
    for state in states:
        expect(fixture.restore("--txid", state.txid) == state.key(), f"{state} differs")
    db.node.cli("backup", "verify")


@quick
def a_late_upload_of_a_paused_primary_spoils_nothing(fixture: BackupFixture) -> None:
    release_after_failover(fixture, is_diverged=False, writes_first=True)


@quick
def a_late_upload_of_a_diverged_commit_spoils_nothing(fixture: BackupFixture) -> None:
    release_after_failover(fixture, is_diverged=True, writes_first=False)


def expect_copy_is_refused(fixture: BackupFixture, production: Database, staging: Node) -> None:
    Database(staging, DB).insert(2)
    wait_for("the refusal", lambda: problem_of(staging))
    expect_refusal(staging.attempt("backup", "now"), "belongs to cluster", "--take-over")
    expect(fixture.restore() == production.state().key(), "the copy has changed the backup")
    production.insert()
    fixture.expect_backed_up(production)
    production.node.cli("backup", "status")


@quick
def a_copied_data_directory_is_refused_beside_production(fixture: BackupFixture) -> None:
    node, db = fixture.single()
    staging = fixture.cluster()
    run("cp", "-a", node.data, staging.nodes[0].data)
    expect_copy_is_refused(fixture, db, fixture.start(staging).find_primary())


@quick
def a_cluster_that_was_filled_beside_production_is_refused(fixture: BackupFixture) -> None:
    backup = {"restore": "if-empty"}
    db = Database(fixture.start(fixture.cluster(3, backup)).find_primary(), DB).create()
    fixture.expect_backed_up(db)
    expect_copy_is_refused(fixture, db, fixture.start(fixture.cluster(3, backup)).find_primary())


@quick
def the_clusters_of_two_jurisdictions_share_nothing(fixture: BackupFixture) -> None:
    """Follows the recipe in docs/operate/regions.md, and gives one node the wrong peers.

    That node breaks the handshake off. `every_route_refuses_every_stranger` tests the other side.
    """
    keys: dict[str, Any] = {
        "backup": {"url": "${BACKUP_URL}"},
        "security": {"secret-env": "LITEFS_SECRET"},
    }
    urls = [fixture.url, f"file://{fixture.top}/us"]
    envs = [{"BACKUP_URL": url, "LITEFS_SECRET": secrets.token_hex(32)} for url in urls]
    eu, us = (fixture.start(fixture.cluster(3, env=env, **keys)) for env in envs)
    dbs = [
        Database(it.find_primary(), name).create() for it, name in [(eu, "eu.db"), (us, "us.db")]
    ]
    stray = fixture.cluster(env=envs[1], **keys)
    (node,) = stray.nodes
    node.configure(eu.voters, stray.settings, {"lease": {"hostname": "stray", "candidate": True}})
    fixture.callback(stray.crash)
    node.start()
    wait_for("the refusal", lambda: "has another secret" in node.process.logged())
    for db, url in zip(dbs, urls, strict=True):
        state = db.insert()
        db.node.cli("backup", "now")
        expect(fixture.restore(db=db.name, url=url) == state.key(), f"{url} lacks {state}")
    for db, url, others in zip(dbs, urls[::-1], [us.nodes, eu.nodes], strict=True):
        expect_refusal(fixture.try_restore(db=db.name, url=url), db.name)
        found = [path for it in [*others, node] for path in it.data.rglob(f"{db.name}*")]
        expect(not found, f"{db.name} has crossed the border: {found}")
    expect(any(eu.primary.data.rglob("eu.db*")), "the search cannot find a database")


@quick
def take_over_moves_the_backup_to_another_cluster(fixture: BackupFixture) -> None:
    old, old_db = fixture.single()
    past = old_db.insert()
    old.cli("backup", "now")
    new = fixture.start(fixture.cluster()).find_primary()
    db = Database(new, DB).create(1024)
    expect_refusal(new.attempt("backup", "now"), "belongs to cluster", "--take-over")
    new.cli("backup", "now", "--take-over")
    old_db.insert()
    expect(fixture.restore() == db.state().key(), "the backup is not that of the new cluster")
    wait_for("the old cluster to notice", lambda: problem_of(old))
    expect_refusal(old.attempt("backup", "now"), "belongs to cluster")
    db.insert()
    fixture.expect_backed_up(db)
    found = fixture.restore("--timestamp", timestamp(past.time))
    expect(found == past.key(), f"the time of the old cluster's {past} gives {found}")


@quick
def with_quorum_a_commit_without_a_majority_is_not_uploaded(fixture: BackupFixture) -> None:
    cluster = fixture.start(fixture.cluster(3, {"interval": "10ms"}, durability="quorum"))
    old, replicas = cluster.find_primary(), cluster.replicas()
    db = Database(old, DB).create()
    confirmed = db.insert()
    fixture.expect_backed_up(db)
    cluster.catch_up(DB)
    uploads = fixture.store.keys(f"{fixture.path}/{DB}/")
    for node in replicas:
        node.kill()
    command = ["sqlite3", str(db.path), "insert into t(x) values ('unconfirmed')"]
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as writer:
        wait_for("the lease to end", lambda: not old.is_primary())
        old.crash()
    expect(writer.returncode != 0, "the commit has succeeded without a majority")
    expect(fixture.store.keys(f"{fixture.path}/{DB}/") == uploads, "there was an upload")
    expect(fixture.restore() == confirmed.key(), "the backup has the unconfirmed commit")
    for node in replicas:
        node.stop()
        node.start()
    db = Database(cluster.find_primary(), DB)
    db.insert()
    fixture.expect_backed_up(db)
