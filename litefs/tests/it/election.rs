//! Nodes that elect their primary: real processes and mounts, programs that keep their databases open throughout.

mod durability;
mod failovers;
mod handoffs;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rusqlite::{Connection, ErrorCode};

use crate::harness::{Cluster, Node, Options, PATIENCE, checksum_of_pages, wait_for};

pub(crate) fn create(node: &Node, name: &str, mode: &str) -> Connection {
    let db = node.open(name);
    let got: String = db
        .query_row(&format!("PRAGMA journal_mode={mode}"), [], |r| r.get(0))
        .unwrap();
    assert_eq!(got, mode);
    db.execute_batch("CREATE TABLE t(id INTEGER PRIMARY KEY, v)")
        .unwrap();
    db
}

pub(crate) fn count(db: &Connection) -> i64 {
    db.query_row("SELECT count(*) FROM t", [], |r| r.get(0))
        .unwrap()
}

fn fails_busy(db: &Connection) -> bool {
    db.busy_timeout(Duration::ZERO).unwrap();
    let failed = db.execute("INSERT INTO t(v) VALUES('not here')", []);
    db.busy_timeout(PATIENCE).unwrap();
    failed.is_err_and(|e| e.sqlite_error_code() == Some(ErrorCode::DatabaseBusy))
}

pub(crate) struct StopOnDrop<'a>(pub(crate) &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Release);
    }
}

/// Stops a daemon, and returns once all of its threads are stopped.
pub(crate) fn pause(node: &Node) {
    node.suspend();
    let tasks = format!("/proc/{}/task", node.pid());
    wait_for("the daemon to stop", || {
        let mut states = std::fs::read_dir(&tasks)
            .unwrap()
            .filter_map(|task| std::fs::read_to_string(task.ok()?.path().join("stat")).ok());
        states.all(|stat| {
            stat.rsplit(')')
                .next()
                .is_some_and(|rest| rest.trim_start().starts_with('T'))
        })
    });
}

pub(crate) fn signal(node: &Node, signal: i32) {
    // SAFETY: the child is ours and not yet waited for.
    unsafe { libc::kill(node.pid().cast_signed(), signal) };
}
