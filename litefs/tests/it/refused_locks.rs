//! `sqlite-preload` with a program that lacks the library: the node hears only of the lock that it refuses.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rusqlite::{Connection, ErrorCode};

use crate::election::create;
use crate::harness::{Node, Options, assert_same, wait_for};
use crate::loans::{count, insert};

/// Skips the test where the kernel or the rights do not allow it.
macro_rules! require_tracing {
    () => {
        if let Err(why) = litefs_fuse::LockTracing::probe() {
            litefs_testkit::skip!("locks cannot be traced: {why}");
        }
    };
}
pub(crate) use require_tracing;

pub(crate) fn doctor(node: &Node) -> String {
    let url = format!("http://127.0.0.1:{}", node.port);
    let mut command = Command::new(env!("CARGO_BIN_EXE_litefs"));
    let said = command.args(["doctor", "--url", &url]).output().unwrap();
    String::from_utf8(said.stdout).unwrap()
}

pub(crate) fn pair(dir: &std::path::Path, kind: &str) -> (Node, Node) {
    let options = Options {
        keys: format!("write-forwarding: {kind}\n"),
        ..Options::default()
    };
    let primary = Node::primary_with(dir, options.clone());
    let replica = Node::replica_with(dir, "replica", &primary, options);
    drop(create(&primary, "a.db", "wal"));
    assert_same(&primary, &replica, "a.db");
    (primary, replica)
}

pub(crate) fn impatient(node: &Node) -> Connection {
    let db = node.open("a.db");
    db.busy_timeout(Duration::ZERO).unwrap();
    db
}

#[test]
fn queries_need_no_daemon_and_a_writer_gets_the_database() {
    let dir = litefs_testkit::fixture!();
    require_tracing!();
    let (primary, replica) = pair(dir.path(), "sqlite-preload");
    let db = replica.open("a.db");
    insert(&db, "row").unwrap();
    assert_eq!(count(&primary.open("a.db")), 1);
    let inode = std::os::unix::fs::MetadataExt::ino(&replica.path("a.db-shm").metadata().unwrap());
    let locks = std::fs::read_to_string("/proc/locks").unwrap();
    let ours = format!(" {} ", std::process::id());
    let is_ours = |line: &str| line.contains(&ours) && line.contains(&format!(":{inode} 128"));
    assert!(locks.lines().any(is_ours), "{locks}");
    assert!(doctor(&replica).contains("is `sqlite-preload`: "));
}

#[test]
fn a_program_that_gives_up_at_once_causes_no_loan_and_is_named() {
    let dir = litefs_testkit::fixture!();
    require_tracing!();
    let (primary, replica) = pair(dir.path(), "sqlite-preload");
    let refused = insert(&impatient(&replica), "row").unwrap_err();
    assert_eq!(refused.sqlite_error_code(), Some(ErrorCode::DatabaseBusy));
    wait_for("the finding", || doctor(&replica).contains("failed-write"));
    assert!(doctor(&replica).contains("Start a shell or a job with"));
    assert!(!primary.log().contains("lent to another node"));
}

#[test]
fn a_program_with_a_loop_of_its_own_writes() {
    let dir = litefs_testkit::fixture!();
    require_tracing!();
    let (primary, replica) = pair(dir.path(), "sqlite-preload");
    wait_for("a write", || {
        // The pause is longer than an idle loan, and is what is tested.
        std::thread::sleep(Duration::from_millis(400));
        insert(&impatient(&replica), "row").is_ok()
    });
    assert_eq!(count(&primary.open("a.db")), 1);
}

#[test]
fn a_loan_that_waits_for_a_slow_loop_gives_way_to_the_primary() {
    let dir = litefs_testkit::fixture!();
    require_tracing!();
    let (primary, replica) = pair(dir.path(), "sqlite-preload");
    let (slow, writer) = (impatient(&replica), primary.open("a.db"));
    writer.busy_timeout(Duration::from_millis(500)).unwrap();
    let is_lent = || {
        let log = primary.log();
        log.matches("lent to another node").count() > log.matches("taken back from").count()
    };
    wait_for("a write of the primary during such a loan", || {
        // After these pauses the replica expects the next try in 0.8 s.
        let is_refused = [800, 50].map(|ms| {
            let is_refused = slow.execute_batch("BEGIN IMMEDIATE; COMMIT").is_err();
            std::thread::sleep(Duration::from_millis(ms));
            is_refused
        });
        let has_written = is_refused == [true; 2] && is_lent() && insert(&writer, "row").is_ok();
        // So long a pause ends the series of tries.
        std::thread::sleep(Duration::from_millis(1200));
        has_written
    });
}

#[test]
fn the_blocking_kind_serves_a_program_without_a_busy_timeout() {
    let dir = litefs_testkit::fixture!();
    let (primary, replica) = pair(dir.path(), "sqlite");
    insert(&impatient(&replica), "row").unwrap();
    assert_eq!(count(&primary.open("a.db")), 1);
    let said = doctor(&replica);
    assert!(said.contains("is `sqlite`") && !said.contains("slow-write-forwarding"));
}

/// Such a reader sometimes finds the header of the wal-index half written, and asks for WRITE.
#[test]
fn a_busy_reader_is_not_taken_for_a_writer() {
    let dir = litefs_testkit::fixture!();
    require_tracing!();
    let (primary, replica) = pair(dir.path(), "sqlite-preload");
    let (reader, writer) = (replica.open("a.db"), primary.open("a.db"));
    std::thread::scope(|scope| {
        scope.spawn(move || while count(&reader) < 300 {});
        for _ in 0..300 {
            insert(&writer, "row").unwrap();
            std::thread::sleep(Duration::from_millis(2));
        }
    });
    assert!(!primary.log().contains("lent to another node"));
}

#[test]
fn a_start_script_can_let_writes_fail_for_a_while() {
    let dir = litefs_testkit::fixture!();
    require_tracing!();
    let (primary, mut replica) = pair(dir.path(), "sqlite-preload");
    std::fs::write(replica.path(".no-write-forwarding"), "").unwrap();
    let db = replica.open("a.db");
    db.execute_batch("BEGIN IMMEDIATE; COMMIT").unwrap();
    insert(&db, "refused").unwrap_err();
    insert(&primary.open("a.db"), "on the primary").unwrap();
    wait_for("the primary's row", || count(&db) == 1);
    drop(db);
    replica.stop();
    replica.launch();
    insert(&replica.open("a.db"), "after a restart").unwrap();
    assert_eq!(count(&primary.open("a.db")), 2);
}

#[test]
fn a_program_that_never_pauses_lets_other_nodes_write() {
    let dir = litefs_testkit::fixture!();
    require_tracing!();
    let (primary, replica) = pair(dir.path(), "sqlite-preload");
    for (busy, other) in [(&replica, &primary), (&primary, &replica)] {
        let (is_over, db) = (AtomicBool::new(false), busy.open("a.db"));
        db.pragma_update(None, "synchronous", "off").unwrap();
        std::thread::scope(|scope| {
            let is_over = &is_over;
            scope.spawn(move || {
                let mut update = db.prepare("INSERT INTO t(v) VALUES('busy')").unwrap();
                while !is_over.load(Ordering::Acquire) {
                    update.execute([]).unwrap();
                }
            });
            let db = other.open("a.db");
            let written = (0..4).try_for_each(|_| {
                let before = count(&db);
                wait_for("the other node's turn", || count(&db) > before);
                insert(&db, "rare").map(drop)
            });
            is_over.store(true, Ordering::Release);
            written.unwrap();
        });
    }
    assert_same(&primary, &replica, "a.db");
}
