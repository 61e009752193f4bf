//! A replica returns to a primary that has moved on, or that was restored from a backup.

use std::fs;
use std::process::Command;

use rusqlite::Connection;

use crate::harness::{Node, Options, assert_same, first_in_log, wait_for};
use crate::recovery::{TABLE, insert, rows};

const DB: &str = "a.db";
const SHORT_LOG: &str = ", retention: 100ms, segment-size: 64KiB, retention-monitor-interval: 20ms";

fn pair(dir: &std::path::Path, data_keys: &str) -> (Node, Node) {
    let options = Options {
        data_keys: data_keys.into(),
        ..Options::default()
    };
    let primary = Node::primary_with(dir, options);
    let replica = Node::replica(dir, "replica", &primary, "");
    primary.open(DB).execute_batch(TABLE).unwrap();
    assert_same(&primary, &replica, DB);
    (primary, replica)
}

fn write_until(primary: &Node, what: &str, is_so: impl Fn() -> bool) {
    let db = primary.open(DB);
    wait_for(what, || {
        insert(&db).unwrap();
        is_so()
    });
}

fn outrun(primary: &Node) {
    let first = first_in_log(&primary.meta(DB));
    write_until(primary, "the log to begin later", || {
        first_in_log(&primary.meta(DB)) > first + 30
    });
}

/// Gives the replica two rows, stops it, and takes the primary back to before them.
fn restore(primary: &mut Node, replica: &mut Node) {
    let backup = primary.dir.join("backup");
    primary.stop();
    let mut cp = Command::new("cp");
    let copied = cp.arg("-a").arg(primary.data()).arg(&backup).status();
    assert!(copied.unwrap().success());
    primary.launch();
    insert(&primary.open(DB)).unwrap();
    insert(&primary.open(DB)).unwrap();
    assert_same(primary, replica, DB);
    replica.stop();
    primary.stop();
    primary.options.data = Some(backup);
    primary.launch();
}

fn kept_rows(replica: &Node) -> Vec<i64> {
    let entries = fs::read_dir(replica.meta(DB).join("lost"));
    let copies = entries.into_iter().flatten().map(|e| e.unwrap().path());
    let open = |entry: std::path::PathBuf| Connection::open(entry.join("database.db")).unwrap();
    copies.map(|entry| rows(&open(entry))).collect()
}

#[test]
fn a_replica_that_is_merely_far_behind_keeps_no_copy() {
    let dir = litefs_testkit::fixture!();
    let (mut primary, mut replica) = pair(dir.path(), SHORT_LOG);
    replica.stop();
    outrun(&primary);
    // Both of these reset the log, or what the node knows of it.
    let vacuum = "PRAGMA page_size=8192; VACUUM";
    primary.open(DB).execute_batch(vacuum).unwrap();
    primary.stop();
    primary.launch();
    replica.launch();
    assert_same(&primary, &replica, DB);
    assert!(replica.log().contains("snapshot is in place"));
    assert_eq!(kept_rows(&replica), [0; 0]);
}

#[test]
fn a_replica_keeps_its_commits_when_a_restored_primary_has_outrun_them() {
    let dir = litefs_testkit::fixture!();
    let (mut primary, mut replica) = pair(dir.path(), SHORT_LOG);
    restore(&mut primary, &mut replica);
    outrun(&primary);
    replica.launch();
    assert_same(&primary, &replica, DB);
    assert_eq!(kept_rows(&replica), [2]);
}

#[test]
fn a_replica_keeps_its_commits_when_a_compacted_range_of_a_restored_primary_covers_them() {
    let dir = litefs_testkit::fixture!();
    let keys = ", segment-size: 64KiB, retention-monitor-interval: 20ms";
    let (mut primary, mut replica) = pair(dir.path(), keys);
    restore(&mut primary, &mut replica);
    write_until(&primary, "the log to be compacted", || {
        fs::read_dir(primary.meta(DB).join("ltx")).unwrap().count() > 0
    });
    replica.launch();
    assert_same(&primary, &replica, DB);
    assert_eq!(kept_rows(&replica), [2]);
}

#[test]
fn a_replica_that_has_seen_a_later_epoch_says_how_it_can_follow() {
    let dir = litefs_testkit::fixture!();
    let (mut primary, mut replica) = pair(dir.path(), "");
    restore(&mut primary, &mut replica);
    let epoch = replica.data().join("epoch");
    fs::write(&epoch, "5\n").unwrap();
    replica.spawn();
    wait_for("the advice", || {
        replica.log().contains("remove the file `epoch`")
    });
    replica.stop();
    fs::remove_file(epoch).unwrap();
    replica.launch();
    assert_same(&primary, &replica, DB);
    assert_eq!(kept_rows(&replica), [2]);
}
