//! A cluster reports loans that block others, and writes that fail.

use std::time::{Duration, Instant};

use crate::harness::{Node, wait_for};
use crate::loans::{HaltLock, count, insert};
use crate::refused_locks::{doctor, impatient, pair, require_tracing};

/// Returns the kinds of write forwarding that serve this process, which lacks the library.
pub(crate) fn kinds() -> &'static [&'static str] {
    let Err(why) = litefs_fuse::LockTracing::probe() else {
        return &["sqlite", "sqlite-preload"];
    };
    litefs_testkit::note_skip(&format!("locks cannot be traced: {why}"));
    &["sqlite"]
}

fn status(node: &Node) -> String {
    node.ask("GET", "/v1/status").unwrap()
}

/// Has a writer fail on the primary, and checks the reports until the holder is dropped.
fn assert_is_named<T>(primary: &Node, holder: T) {
    let (db, begin) = (primary.open("a.db"), Instant::now());
    db.busy_timeout(Duration::from_secs(1)).unwrap();
    insert(&db, "blocked").unwrap_err();
    assert!(begin.elapsed() < Duration::from_secs(15), "each try waits");
    let node = litefs_config::os_hostname();
    let text = format!("(pid {}) on {node} has borrowed a.db", std::process::id());
    wait_for("the warning", || primary.log().contains(&text));
    assert!(begin.elapsed() >= Duration::from_secs(10));
    for said in [status(primary), doctor(primary)] {
        assert!(
            said.contains(&text) && said.contains("blocking-loan"),
            "{said}"
        );
    }
    assert!(status(primary).contains(r#""state":"degraded""#));
    wait_for("the finding", || doctor(primary).contains("failed-write"));
    drop(holder);
    wait_for("its end", || !status(primary).contains("blocking-loan"));
    insert(&db, "free").unwrap();
}

#[test]
fn an_open_transaction_that_blocks_the_primary_is_named_with_node_and_process() {
    for &kind in kinds() {
        let dir = litefs_testkit::fixture!();
        let (primary, replica) = pair(dir.path(), kind);
        let db = replica.open("a.db");
        db.execute_batch("BEGIN IMMEDIATE").unwrap();
        assert_is_named(&primary, db);
    }
}

#[test]
fn a_halt_lock_that_blocks_the_primary_is_named_with_node_and_process() {
    let dir = litefs_testkit::fixture!();
    let (primary, replica) = pair(dir.path(), "sqlite");
    assert_is_named(&primary, HaltLock::take(&replica, "a.db"));
}

#[test]
fn a_failed_write_is_named_although_another_thread_commits() {
    let dir = litefs_testkit::fixture!();
    require_tracing!();
    let (primary, replica) = pair(dir.path(), "sqlite-preload");
    let (hasty, patient, blocker) = (
        impatient(&replica),
        replica.open("a.db"),
        primary.open("a.db"),
    );
    blocker.execute_batch("BEGIN IMMEDIATE").unwrap();
    let other = std::thread::spawn(move || insert(&patient, "saved").unwrap());
    std::thread::spawn(move || insert(&hasty, "lost").unwrap_err())
        .join()
        .unwrap();
    // The loan comes after a round trip between regions.
    std::thread::sleep(Duration::from_millis(100));
    drop(blocker);
    other.join().unwrap();
    wait_for("the finding", || doctor(&replica).contains("failed-write"));
}

#[test]
fn a_transaction_that_has_read_and_waits_through_another_nodes_commit_is_named() {
    let dir = litefs_testkit::fixture!();
    let (primary, replica) = pair(dir.path(), "sqlite");
    for (loser, winner) in [(&primary, &replica), (&replica, &primary)] {
        let (late, first) = (loser.open("a.db"), winner.open("a.db"));
        first.execute_batch("BEGIN IMMEDIATE").unwrap();
        insert(&first, "saved").unwrap();
        late.execute_batch("BEGIN").unwrap();
        count(&late);
        let late = std::thread::spawn(move || insert(&late, "lost").unwrap_err());
        // The length of the transaction is what is tested.
        std::thread::sleep(Duration::from_secs(1));
        let is_named = || loser.log().contains("write has failed on this node");
        assert!(!is_named());
        first.execute_batch("COMMIT").unwrap();
        late.join().unwrap();
        wait_for("the finding", is_named);
    }
}

#[test]
fn writers_that_wait_for_their_turns_are_not_named() {
    for &kind in kinds() {
        let dir = litefs_testkit::fixture!();
        let (primary, replica) = pair(dir.path(), kind);
        let writers = [&primary, &primary, &replica, &replica].map(|node| {
            let db = node.open("a.db");
            std::thread::spawn(move || {
                for no in 0..15 {
                    insert(&db, "row").unwrap();
                    // A thread is judged in the longer of these pauses.
                    std::thread::sleep(Duration::from_millis(no * 20));
                }
            })
        });
        for writer in writers {
            writer.join().unwrap();
        }
        for said in [doctor(&primary), doctor(&replica)] {
            assert!(!said.contains("failed-write"), "{kind}: {said}");
        }
    }
}
