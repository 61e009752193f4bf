"""Restores into a file, from stores that fail. The table in `uploads` says why each is here."""

import itertools
import json
import sqlite3
import time
from contextlib import closing
from pathlib import Path

from litefs_tools.harness import stores
from litefs_tools.harness.commands import output
from litefs_tools.harness.databases import Database, file_digest, timestamp, writing
from litefs_tools.harness.errors import expect
from litefs_tools.harness.processes import Process
from litefs_tools.harness.relay import Fault, Relay
from litefs_tools.harness.waiting import wait_for

from .fixture import DB, BackupFixture, expect_refusal, quick


def start_restore(fixture: BackupFixture, url: str) -> Process:
    command = [fixture.litefs, "restore", "--db", DB, "--from", url, "-o", fixture.file, "--json"]
    return fixture.enter_context(Process(command, fixture.top / "restore.log"))


@quick
def a_restore_gets_through_broken_and_silent_downloads(fixture: BackupFixture) -> None:
    _, db = fixture.single()
    db.grow(10)
    fixture.expect_backed_up(db)
    broken = [Fault.TORN_DOWNLOAD, None, Fault.UNAVAILABLE, None, Fault.THROTTLED, None, None]
    faults = itertools.chain(
        [None, Fault.SILENT_DOWNLOAD], itertools.cycle([*broken, Fault.OUTAGE])
    )
    fixture.relay.rule = lambda request: next(faults) if request.kind == "GET" else None
    expect(fixture.restore(url=fixture.url) == db.state().key(), "the restored file differs")
    expect(len(fixture.relay.faults) >= 4, f"only these faults were met: {fixture.relay.faults}")


@quick
def the_states_before_a_large_transaction_outlive_a_new_claim(fixture: BackupFixture) -> None:
    """A lost response can make the writer take its claim again, as `--take-over` does."""
    node, db = fixture.single(memory="32MiB")
    db.insert()
    fixture.expect_backed_up(db)
    fixture.relay.rule = lambda request: Fault.ERROR if f"/{DB}/" in request.path else None
    states = [db.insert() for _ in range(3)]
    db.insert(1, 17_000_000)
    node.attempt("backup", "now", "--take-over")
    fixture.relay.heal()
    wait_for("the backup to catch up", lambda: not node.attempt("backup", "now").returncode)
    for state in states:
        expect(fixture.restore("--txid", state.txid) == state.key(), f"{state} is not restored")


@quick
def the_last_states_of_a_removed_database_outlive_a_long_outage(fixture: BackupFixture) -> None:
    """A node forgets a removed database after `data.retention`. One log is reset before that."""
    node, db = fixture.single(data={"retention": "1s"})
    dbs = [db, Database(node, "reset.db").create(mode="delete")]
    node.cli("backup", "now")
    fixture.relay.rule = lambda _: Fault.ERROR
    states = [(each.name, each.insert()) for each in dbs * 2]
    dbs[1].execute("pragma page_size = 1024; vacuum")
    for each in dbs:
        each.path.unlink()
    time.sleep(4)
    fixture.relay.heal()
    wait_for("the backup to catch up", lambda: not node.attempt("backup", "now").returncode)
    for name, state in states:
        restored = fixture.restore("--txid", state.txid, db=name)
        expect(restored == state.key(), f"{state} of {name} is not restored")


@quick
def a_killed_restore_resumes_and_needs_little_memory(fixture: BackupFixture) -> str:
    node, db = fixture.single(memory="32MiB")
    db.insert(20_000, 4000)
    node.cli("backup", "now")
    relay, partial = fixture.relay, Path(f"{fixture.file}.partial")
    relay.rule = lambda _: Fault.HELD if relay.counts["bytes down"] > 55e6 else None
    restore = start_restore(fixture, fixture.url)
    restore.wait_for("half a file", lambda: relay.held and partial.stat().st_blocks * 512 > 40e6)
    memory_mb = restore.memory_mb("RssAnon")
    restore.child.kill()
    restore.child.wait()
    expect(not fixture.file.exists(), "half a database has the name of the output")
    relay.heal()
    resumed_len = json.loads(output(fixture.try_restore(url=fixture.url)))["resumedBytes"]
    figures = f"{resumed_len / 1e6:.0f} of 80 MB were kept; {memory_mb:.0f} MB of memory"
    expect(resumed_len > 20e6 and memory_mb < 64, figures)
    expect(file_digest(fixture.file) == db.state().digest, "the restored file differs")
    expect(not list(fixture.top.glob("*.partial*")), "the restore has left files behind")
    return figures


@quick
def a_restore_by_time_is_exact_after_merges_and_makes_few_requests(fixture: BackupFixture) -> str:
    node, db = fixture.single(backup={"interval": "10ms"})
    with writing(db) as states:
        wait_for("merged files", lambda: len(fixture.store.keys(f"{fixture.path}/{DB}/0001/")) >= 3)
    fixture.expect_backed_up(db)
    merged = fixture.store.keys(f"{fixture.path}/{DB}/0001/")
    expect(not any("/0000000000000001-" in key for key in merged), "a merge has the whole database")
    most = 0
    for state in fixture.random.sample(states, 10):
        before = len(fixture.relay.requests)
        node.cli("restore", "--db", DB, "--timestamp", timestamp(state.time), "--dry-run")
        most = max(most, len(fixture.relay.requests) - before)
        found = fixture.restore("--timestamp", timestamp(state.time))
        expect(found == state.key(), f"the time of {state} gives {found}")
    figures = f"at most {most} requests to search {len(states)} commits"
    expect(most < 40, figures)
    return figures


@quick
def restores_are_exact_while_retention_runs(fixture: BackupFixture) -> None:
    _, db = fixture.single(backup={"retention": "3s"})
    folder, found = f"{fixture.path}/{DB}/0009/", []
    snapshots = set(fixture.store.keys(folder))

    def restore_until_deletions() -> bool:
        found.append(fixture.restore())
        snapshots.update(present := fixture.store.keys(folder))
        return len(snapshots) - len(present) >= 3

    with writing(db) as states:
        wait_for("three snapshots to expire", restore_until_deletions)
    expect(set(found[1:]) <= {state.key() for state in states}, "a restore gave an unknown state")
    expect_refusal(fixture.try_restore("--txid", states[0].txid), "begins later")
    fixture.expect_backed_up(db)


@quick
def a_restore_plans_again_when_retention_has_deleted_its_files(fixture: BackupFixture) -> None:
    _, db = fixture.single(backup={"retention": "2s"})
    relay = fixture.enter_context(Relay(fixture.store.port))
    relay.rule = lambda r: Fault.HELD if r.kind == "GET" and ".ltx" in r.path else None
    with writing(db) as states:
        restore = start_restore(fixture, stores.url(relay.port, fixture.path))
        restore.wait_for("the first download", lambda: relay.held)
        key = relay.held[0].path.removeprefix(f"/{stores.BUCKET}/")
        wait_for(
            "that file to expire", lambda: key not in fixture.store.keys(f"{fixture.path}/{DB}/")
        )
    relay.heal()
    relay.release()
    expect(restore.child.wait() == 0, f"the restore has failed: {restore.logged()}")
    expect(file_digest(fixture.file) in [state.digest for state in states], "an unknown state")


@quick
def a_stale_wal_beside_the_output_does_not_change_it(fixture: BackupFixture) -> None:
    node, db = fixture.single()
    state = db.insert(3)
    node.cli("backup", "now")
    fixture.restore()
    wal = Path(f"{fixture.file}-wal")
    with closing(sqlite3.connect(fixture.file, isolation_level=None)) as old:
        old.execute("delete from t")
        frames = wal.read_bytes()
    wal.write_bytes(frames)
    expect_refusal(node.attempt("restore", "--db", DB, "-o", fixture.file), "--force")
    fixture.file.unlink()
    node.cli("restore", "--db", DB, "-o", fixture.file)
    with closing(sqlite3.connect(fixture.file)) as new:
        expect(new.execute("select id, x from t").fetchall() == db.rows(), "the WAL was played")
    expect(file_digest(fixture.file) == state.digest, "the restored file differs")
