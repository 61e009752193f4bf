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

from .fixture import DB, Scene, expect_refusal, quick


def start_restore(scene: Scene, url: str) -> Process:
    command = [scene.litefs, "restore", "--db", DB, "--from", url, "-o", scene.file, "--json"]
    return scene.enter_context(Process(command, scene.top / "restore.log"))


@quick
def a_restore_gets_through_broken_and_silent_downloads(scene: Scene) -> None:
    _, db = scene.single()
    db.grow(10)
    scene.expect_backed_up(db)
    broken = [Fault.TORN_DOWNLOAD, None, Fault.UNAVAILABLE, None, Fault.THROTTLED, None, None]
    faults = itertools.chain(
        [None, Fault.SILENT_DOWNLOAD], itertools.cycle([*broken, Fault.OUTAGE])
    )
    scene.relay.rule = lambda request: next(faults) if request.kind == "GET" else None
    expect(scene.restore(url=scene.url) == db.state().key(), "the restored file differs")
    expect(len(scene.relay.faults) >= 4, f"only these faults were met: {scene.relay.faults}")


@quick
def the_states_before_a_large_transaction_outlive_a_new_claim(scene: Scene) -> None:
    """A lost response can make the writer take its claim again, as `--take-over` does."""
    node, db = scene.single(memory="32MiB")
    db.insert()
    scene.expect_backed_up(db)
    scene.relay.rule = lambda request: Fault.ERROR if f"/{DB}/" in request.path else None
    states = [db.insert() for _ in range(3)]
    db.insert(1, 17_000_000)
    node.attempt("backup", "now", "--take-over")
    scene.relay.heal()
    wait_for("the backup to catch up", lambda: not node.attempt("backup", "now").returncode)
    for state in states:
        expect(scene.restore("--txid", state.txid) == state.key(), f"{state} is not restored")


@quick
def the_last_states_of_a_removed_database_outlive_a_long_outage(scene: Scene) -> None:
    """A node forgets a removed database after `data.retention`. One log is reset before that."""
    node, db = scene.single(data={"retention": "1s"})
    dbs = [db, Database(node, "reset.db").create(mode="delete")]
    node.cli("backup", "now")
    scene.relay.rule = lambda _: Fault.ERROR
    states = [(each.name, each.insert()) for each in dbs * 2]
    dbs[1].execute("pragma page_size = 1024; vacuum")
    for each in dbs:
        each.path.unlink()
    time.sleep(4)
    scene.relay.heal()
    wait_for("the backup to catch up", lambda: not node.attempt("backup", "now").returncode)
    for name, state in states:
        restored = scene.restore("--txid", state.txid, db=name)
        expect(restored == state.key(), f"{state} of {name} is not restored")


@quick
def a_killed_restore_resumes_and_needs_little_memory(scene: Scene) -> str:
    node, db = scene.single(memory="32MiB")
    db.insert(20_000, 4000)
    node.cli("backup", "now")
    relay, partial = scene.relay, Path(f"{scene.file}.partial")
    relay.rule = lambda _: Fault.HELD if relay.counts["bytes down"] > 55e6 else None
    restore = start_restore(scene, scene.url)
    restore.wait_for("half a file", lambda: relay.held and partial.stat().st_blocks * 512 > 40e6)
    memory_mb = restore.memory_mb("RssAnon")
    restore.child.kill()
    restore.child.wait()
    expect(not scene.file.exists(), "half a database has the name of the output")
    relay.heal()
    resumed_len = json.loads(output(scene.try_restore(url=scene.url)))["resumedBytes"]
    figures = f"{resumed_len / 1e6:.0f} of 80 MB were kept; {memory_mb:.0f} MB of memory"
    expect(resumed_len > 20e6 and memory_mb < 64, figures)
    expect(file_digest(scene.file) == db.state().digest, "the restored file differs")
    expect(not list(scene.top.glob("*.partial*")), "the restore has left files behind")
    return figures


@quick
def a_restore_by_time_is_exact_after_merges_and_makes_few_requests(scene: Scene) -> str:
    node, db = scene.single(backup={"interval": "10ms"})
    with writing(db) as states:
        wait_for("merged files", lambda: len(scene.store.keys(f"{scene.path}/{DB}/0001/")) >= 3)
    scene.expect_backed_up(db)
    merged = scene.store.keys(f"{scene.path}/{DB}/0001/")
    expect(not any("/0000000000000001-" in key for key in merged), "a merge has the whole database")
    most = 0
    for state in scene.random.sample(states, 10):
        before = len(scene.relay.requests)
        node.cli("restore", "--db", DB, "--timestamp", timestamp(state.time), "--dry-run")
        most = max(most, len(scene.relay.requests) - before)
        found = scene.restore("--timestamp", timestamp(state.time))
        expect(found == state.key(), f"the time of {state} gives {found}")
    figures = f"at most {most} requests to search {len(states)} commits"
    expect(most < 40, figures)
    return figures


@quick
def restores_are_exact_while_retention_runs(scene: Scene) -> None:
    _, db = scene.single(backup={"retention": "3s"})
    folder, found = f"{scene.path}/{DB}/0009/", []
    snapshots = set(scene.store.keys(folder))

    def restore_until_deletions() -> bool:
        found.append(scene.restore())
        snapshots.update(present := scene.store.keys(folder))
        return len(snapshots) - len(present) >= 3

    with writing(db) as states:
        wait_for("three snapshots to expire", restore_until_deletions)
    expect(set(found[1:]) <= {state.key() for state in states}, "a restore gave an unknown state")
    expect_refusal(scene.try_restore("--txid", states[0].txid), "begins later")
    scene.expect_backed_up(db)


@quick
def a_restore_plans_again_when_retention_has_deleted_its_files(scene: Scene) -> None:
    _, db = scene.single(backup={"retention": "2s"})
    relay = scene.enter_context(Relay(scene.store.port))
    relay.rule = lambda r: Fault.HELD if r.kind == "GET" and ".ltx" in r.path else None
    with writing(db) as states:
        restore = start_restore(scene, stores.url(relay.port, scene.path))
        restore.wait_for("the first download", lambda: relay.held)
        key = relay.held[0].path.removeprefix(f"/{stores.BUCKET}/")
        wait_for("that file to expire", lambda: key not in scene.store.keys(f"{scene.path}/{DB}/"))
    relay.heal()
    relay.release()
    expect(restore.child.wait() == 0, f"the restore has failed: {restore.logged()}")
    expect(file_digest(scene.file) in [state.digest for state in states], "an unknown state")


@quick
def a_stale_wal_beside_the_output_does_not_change_it(scene: Scene) -> None:
    node, db = scene.single()
    state = db.insert(3)
    node.cli("backup", "now")
    scene.restore()
    wal = Path(f"{scene.file}-wal")
    with closing(sqlite3.connect(scene.file, isolation_level=None)) as old:
        old.execute("delete from t")
        frames = wal.read_bytes()
    wal.write_bytes(frames)
    expect_refusal(node.attempt("restore", "--db", DB, "-o", scene.file), "--force")
    scene.file.unlink()
    node.cli("restore", "--db", DB, "-o", scene.file)
    with closing(sqlite3.connect(scene.file)) as new:
        expect(new.execute("select id, x from t").fetchall() == db.rows(), "the WAL was played")
    expect(file_digest(scene.file) == state.digest, "the restored file differs")
