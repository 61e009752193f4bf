"""The faults that Litestream's users met in 2025 and 2026 must be impossible. These are uploads.

The table names the check for each fault by a part of its name. `restores` and `rivals` have some.

| fault | check |
|---|---|
| full images every few minutes | checkpoints cause no snapshot; an idle node |
| the backup silently stops | checkpoints cause no snapshot; an outage shows |
| no uploads after a restore | a lost cluster is back (`disasters`) |
| a growing transaction lacks pages | growing and shrinking; the soaks |
| a gap after a failed upload | leave no gap; verify finds |
| a restore by time fails after merges | a restore by time |
| a restore by time hangs | a restore by time, which counts the requests |
| a restore fails while retention runs | while retention runs; plans again |
| a large restore breaks or hangs | broken and silent downloads; a killed restore |
| killed for memory | stay bounded; a killed restore, which measures its memory |
| large uploads are repeated | a restore by time, which looks at the merged files |
| storms of PUT and LIST | an idle node |
| CPU time while idle | an idle node |
| many databases | many databases |
| the local disk fills | stay bounded |
| programs hang | a writer never waits |
| corrupt indexes after a restore | a snapshot under constant writes |
| SQLite's bug in the reset of a WAL | none: the backup runs no checkpoint, and writes no database |
| fails beyond 1 GiB | the lock page (`soak`) |
| a shrinking database stops the uploads | growing and shrinking |
| backups of old releases are unreadable | none from outside: one format exists so far |
| two daemons on one path | all of `rivals` |
| wrong settings go unseen | unknown keys; missing credentials; a missing bucket |
"""

import json
import threading
import time
from typing import Any

from litefs_tools.harness import stores
from litefs_tools.harness.backup_clusters import problem_of
from litefs_tools.harness.commands import attempt
from litefs_tools.harness.databases import Database, insertion, writing
from litefs_tools.harness.errors import Skip, expect
from litefs_tools.harness.nodes import HTTP, Node
from litefs_tools.harness.relay import Fault
from litefs_tools.harness.waiting import wait_for

from .fixture import DB, BackupFixture, expect_refusal, quick, slow

RESTARTS, SNAPSHOTS = "litefs_backup_restarts_total", "litefs_backup_snapshots_total"


def backup_events(node: Node) -> list[Any]:
    """Returns a list that grows with the node's events about the backup."""
    events, stream = list[Any](), HTTP.open(f"{node.url}/events")

    def read() -> None:
        try:
            for line in stream:
                if line.strip() and (event := json.loads(line))["type"] == "backup":
                    events.append(event["data"]["problem"])
        except Exception as error:
            events.append(error)  # the node has ended

    threading.Thread(target=read, daemon=True).start()
    return events


@quick
def an_idle_node_makes_no_request_and_no_snapshot(fixture: BackupFixture) -> None:
    node, db = fixture.single()
    request_count, snapshot_count = len(fixture.relay.requests), node.metric(SNAPSHOTS)
    cpu_seconds = node.process.cpu_seconds()
    time.sleep(12)  # longer than the wait for an overdue daily check
    cpu_seconds = node.process.cpu_seconds() - cpu_seconds
    db.rows()
    node.cli("backup", "status")
    expect(not (made := fixture.relay.requests[request_count:]), f"requests while idle: {made}")
    expect(node.metric(SNAPSHOTS) == snapshot_count, "a snapshot while idle")
    expect(cpu_seconds < 0.25, f"{cpu_seconds:.2f} s of CPU time in 12 idle seconds")


@quick
def checkpoints_cause_no_snapshot_and_hide_no_commit(fixture: BackupFixture) -> None:
    node, db = fixture.single()
    db.insert(200)
    node.cli("backup", "now")
    before = node.metric(RESTARTS), node.metric(SNAPSHOTS)
    with db.connect() as connection:
        for mode in ["passive", "full", "restart", "truncate"] * 10:
            connection.execute("update t set x = randomblob(1000) where id = 1")
            connection.execute(f"pragma wal_checkpoint({mode})")
            if fixture.random.random() < 0.3:
                node.cli("backup", "now")
    fixture.expect_backed_up(db)
    expect((node.metric(RESTARTS), node.metric(SNAPSHOTS)) == before, "there was a snapshot")


@quick
def an_outage_shows_in_status_doctor_metrics_and_events_until_it_ends(
    fixture: BackupFixture,
) -> None:
    node, db = fixture.single()
    events = backup_events(node)
    fixture.relay.fail(Fault.OUTAGE)
    db.insert()
    wait_for("the metric of the problem", lambda: node.metric("litefs_backup_problem") == 1)
    expect(node.metric("litefs_backup_lag_seconds") > 0, "the metric shows no lag")
    expect_refusal(node.attempt("backup", "status"), str(fixture.relay.port))
    expect(node.cli("status")["backup"]["problem"], "`litefs status` shows no problem")
    expect_refusal(node.attempt("doctor", "--json"), "backup")
    wait_for("the event of the problem", lambda: events)
    fixture.relay.heal()
    wait_for("the event of the recovery", lambda: events[-1] is None)
    wait_for("the lag to end", lambda: node.metric("litefs_backup_lag_seconds") == 0)
    expect(node.metric("litefs_backup_problem") == 0, "the metric still shows a problem")
    expect("backup" not in node.attempt("doctor").stdout, "the doctor still has a finding")
    expect(fixture.restore() == db.state().key(), "the backup has not caught up by itself")


@quick
def failed_uploads_and_a_crash_leave_no_gap(fixture: BackupFixture) -> None:
    node, db = fixture.single()
    states = []
    for fault in [Fault.LOST_RESPONSE, Fault.TORN_UPLOAD, Fault.THROTTLED]:
        fixture.relay.faults.clear()
        fixture.relay.fail(fault, "PUT")
        states += [db.insert() for _ in range(3)]
        wait_for("a failed upload", lambda: fixture.relay.faults)
        node.crash()
        fixture.relay.heal()
        node.start()
        wait_for("the restart", node.is_primary)
        fixture.expect_backed_up(db)
    for state in states:
        expect(fixture.restore("--txid", state.txid) == state.key(), f"{state} differs")


@quick
def verify_finds_a_missing_or_damaged_file_and_a_snapshot_heals_it(fixture: BackupFixture) -> None:
    node, db = fixture.single()
    for level, index, harm in [
        (0, -2, "delete"),
        (0, -1, "delete"),
        (0, -2, "flip"),
        (9, -1, "cut"),
    ]:
        for _ in range(3):
            db.insert(5)
            node.cli("backup", "now")
        key = fixture.store.keys(f"{fixture.path}/{DB}/{level:04x}/")[index]
        content = bytearray(fixture.store.request("GET", key))
        content[len(content) // 2] ^= 1
        if harm == "delete":
            fixture.store.request("DELETE", key)
        else:
            fixture.store.request("PUT", key, bytes(content if harm == "flip" else content[:110]))
        # Only the node can know that the last upload is missing.
        if (index, harm) != (-1, "delete"):
            expect_refusal(
                attempt(fixture.litefs, "backup", "verify", "--from", fixture.direct_url), DB
            )
            expect_refusal(fixture.try_restore(), key.rpartition("/")[2])
        expect_refusal(node.attempt("backup", "verify"), DB)
        fixture.expect_backed_up(db)
        node.cli("backup", "verify")
        expect(problem_of(node) is None, f"the problem stays: {problem_of(node)}")


@quick
def memory_and_disk_stay_bounded_while_the_store_is_down(fixture: BackupFixture) -> str:
    node, db = fixture.single(memory="32MiB", data={"retention-size": "16MiB"})
    db.insert(250, 4000)
    fixture.relay.fail(Fault.OUTAGE)
    memory_mb = disk_mb = 0.0
    for _ in range(150):
        db.execute("update t set x = randomblob(4000)")
        memory_mb = max(memory_mb, node.process.memory_mb("RssAnon"))
        disk_mb = max(disk_mb, int(attempt("du", "-sk", node.data).stdout.split()[0]) / 1024)
    figures = f"150 MB written: {memory_mb:.0f} MB of memory, {disk_mb:.0f} MiB in data.dir"
    # The node enforces the retention once a second, so the log is larger in between.
    expect(memory_mb < 33.5 and disk_mb < 80, figures)
    fixture.relay.heal()
    fixture.expect_backed_up(db)
    return figures


@quick
def a_writer_never_waits_for_a_hanging_store(fixture: BackupFixture) -> None:
    _, db = fixture.single()
    fixture.relay.fail(Fault.HELD)
    db.insert()
    wait_for("a hanging request", lambda: fixture.relay.held)
    with db.connect() as connection:
        connection.execute("pragma busy_timeout = 0")
        for sql in [insertion(50, 1000), "pragma wal_checkpoint(truncate)", "vacuum"] * 10:
            start = time.monotonic()
            row = connection.execute(sql).fetchone()
            expect(not row or row[0] == 0, "the checkpoint was blocked")
            # The node gives a request up after 15 s.
            expect(time.monotonic() - start < 5, f"`{sql}` has waited")
    fixture.relay.heal()
    fixture.relay.release()
    fixture.expect_backed_up(db)


@quick
def a_snapshot_under_constant_writes_is_exact(fixture: BackupFixture) -> None:
    node, db = fixture.single(memory="32MiB")
    fixture.relay.fail(Fault.HELD)  # the snapshot must not begin before the writes do
    db.execute(f"begin; create index i on t(substr(x, 1, 8)); {insertion(10_000, 4000)}; commit")
    update = "update t set x = randomblob(4000) where id % 500 = (select abs(random() % 500))"
    with writing(db, update) as states:
        fixture.relay.heal()
        fixture.relay.release()
        wait_for("the snapshot", lambda: len(fixture.store.keys(f"{fixture.path}/{DB}/0009/")) > 1)
    fixture.expect_backed_up(db)
    listed = node.cli("backup", "list", "--db", DB, "--limit", 10_000)["states"]
    txid = max(state["txid"] for state in listed if state["firstTxid"] is None)
    expect(txid > states[0].txid, "the snapshot is from before the writes")
    found = fixture.restore("--txid", txid)
    expect(found in [state.key() for state in states], f"the database never was at {found}")


@quick
def growing_and_shrinking_databases_are_exact(fixture: BackupFixture) -> None:
    """SQLite does not write a page that one transaction adds and frees again."""
    node = fixture.start(fixture.cluster()).find_primary()
    for mode in ["wal", "delete"]:
        db = Database(node, f"{mode}.db")
        db.execute("pragma auto_vacuum = incremental")
        fixture.expect_backed_up(db.create(mode=mode))
        for sql in [
            f"pragma secure_delete = off; begin; {insertion(300, 4000)}; delete from t; commit",
            "pragma incremental_vacuum(100)",
            f"{insertion(500, 4000)}; delete from t where id > 3; vacuum; {insertion(20, 4000)}",
        ]:
            db.execute(sql)
            fixture.expect_backed_up(db)


@slow
def many_databases_share_a_few_uploads_and_little_memory(fixture: BackupFixture) -> str:
    node, _ = fixture.single(memory="32MiB")
    fixture.relay.rule = lambda request: Fault.HELD if ".ltx" in request.path else None
    dbs = [Database(node, f"{index}.db").create() for index in range(400)]
    at_once = len({request.path for request in fixture.relay.held})
    fixture.relay.heal()
    fixture.relay.release()
    node.cli("backup", "now")
    memory_mb = node.process.memory_mb("RssAnon")
    figures = f"{at_once} uploads at a time, {memory_mb:.0f} MB, {dict(fixture.relay.counts)}"
    expect(at_once <= 16 and memory_mb < 33.5, figures)
    for db in fixture.random.sample(dbs, 5):
        fixture.expect_backed_up(db)
    node.cli("backup", "verify")
    return figures


@quick
def unknown_keys_are_refused(fixture: BackupFixture) -> None:
    for backup, words in [
        ({"retension": "1h"}, ["retension", "retention"]),
        ({"type": "litefs-cloud"}, ["backup.type", "url"]),
        ({"restore": "always"}, ["if-empty"]),
        ({"url": f"{fixture.url}&regoin=x"}, ["regoin"]),
    ]:
        node = fixture.cluster(backup=backup).nodes[0]
        fixture.callback(node.stop)
        command = (fixture.litefs, "mount", "--config", node.home / "litefs.yml")
        expect_refusal(attempt("timeout", 20, *command), *words)


def expect_problem(fixture: BackupFixture, words: str, **settings: Any) -> None:
    """The node must serve its programs, and name the problem."""
    node = fixture.start(fixture.cluster(**settings)).find_primary()
    Database(node, DB).create()
    wait_for("a problem", lambda: problem_of(node))
    expect_refusal(node.attempt("backup", "status"), words)
    expect_refusal(node.attempt("backup", "now"), words)
    wait_for("the problem in the log", lambda: words in node.process.logged())


@quick
def a_store_that_ignores_conditions_is_refused(fixture: BackupFixture) -> None:
    if not stores.find("rclone"):
        raise Skip("rclone is not installed")
    store = fixture.enter_context(stores.careless_s3(fixture.top / "rclone"))
    fixture.url = stores.url(store.port, fixture.path)
    expect_problem(fixture, "ignores conditional writes")
    expect(not list(fixture.top.glob("rclone/**/*.ltx")), "the store has an upload")


@quick
def missing_credentials_are_named(fixture: BackupFixture) -> None:
    """The relay stands in for the metadata service too, and must get no request."""
    empty = dict.fromkeys(["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"], "")
    env = empty | {"AWS_METADATA_ENDPOINT": f"http://127.0.0.1:{fixture.relay.port}"}
    expect_problem(fixture, "AWS_ACCESS_KEY_ID", env=env)
    command = (fixture.litefs, "backup", "list", "--from", fixture.url)
    expect_refusal(attempt(*command, env=env), "AWS_ACCESS_KEY_ID")
    expect(not fixture.relay.requests, f"requests without credentials: {fixture.relay.requests}")


@quick
def a_missing_bucket_is_named(fixture: BackupFixture) -> None:
    fixture.url = stores.url(fixture.relay.port, fixture.path, "no-such-bucket")
    expect_refusal(fixture.try_restore(url=fixture.url), "no-such-bucket", "exist")
    expect_problem(fixture, "no-such-bucket")


def hand_over_in_an_outage(fixture: BackupFixture, retention: str, reset_count: int) -> None:
    """The successor's log is reset before the outage, and then again after the handoff. Without a
    reset, the successor restarts in the outage."""
    resets_log = reset_count > 0
    data = {"retention": retention, "segment-size": "64KiB", "retention-monitor-interval": "100ms"}
    cluster = fixture.start(fixture.cluster(3, data=data))
    # The next database then arrives while the replicas wait to ask about this one's upload.
    Database(cluster.find_primary(), "earlier.db").create()
    cluster.catch_up("earlier.db")
    db, successor = Database(cluster.find_primary(), DB), cluster.replicas()[0]
    db.create(mode="delete" if resets_log else "wal")
    if resets_log:
        cluster.catch_up(DB)
        db.execute("pragma page_size = 1024; vacuum")
        cluster.catch_up(DB)
    db.node.cli("backup", "now")
    fixture.relay.fail(Fault.OUTAGE)
    states = []
    for _ in range(12):
        states.append(db.insert(10, 4000))
        cluster.catch_up(DB)
    if not resets_log:
        successor.crash()
        successor.start()
        cluster.wait_until_ready()
    time.sleep(3)  # an unheld log is compacted, or expires
    db.node.cli("handoff", "--to", successor.name)
    wait_for("the handoff", successor.is_primary)
    if reset_count > 1:
        Database(successor, DB).execute("pragma page_size = 2048; vacuum")
    fixture.relay.heal()
    wait_for("the backup to catch up", lambda: not successor.attempt("backup", "now").returncode)
    for state in states:
        expect(fixture.restore("--txid", state.txid) == state.key(), f"{state} is not restored")


@quick
def the_states_of_an_outage_outlive_a_restart_and_a_handoff(fixture: BackupFixture) -> None:
    hand_over_in_an_outage(fixture, "1s", reset_count=0)


@quick
def the_states_of_an_outage_after_a_snapshot_outlive_a_handoff(fixture: BackupFixture) -> None:
    """With this retention, the successor does not hear that the backup has the snapshot."""
    hand_over_in_an_outage(fixture, "10m", reset_count=1)


@quick
def the_states_of_an_outage_between_two_snapshots_outlive_a_handoff(fixture: BackupFixture) -> None:
    hand_over_in_an_outage(fixture, "10m", reset_count=2)
