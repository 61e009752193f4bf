//! Starts with a database file that the disk has damaged.

use std::fs;

use crate::harness::{Node, Options, assert_same, first_in_log, wait_for};
use crate::modes::text;
use crate::recovery::{TABLE, insert, make_other, rows};

/// Replicas keep their copy if the primary cannot read its own, and the primary gets it back.
#[test]
fn a_database_whose_header_is_damaged_is_not_dropped_elsewhere() {
    let dir = litefs_testkit::fixture!();
    let options = Options {
        data_keys: ", retention: 100ms, retention-size: 64KiB, segment-size: 64KiB, retention-monitor-interval: 20ms".into(),
        ..Options::default()
    };
    let mut primary = Node::primary_with(dir.path(), options);
    let replica = Node::replica(dir.path(), "replica", &primary, "");
    let db = primary.open("a.db");
    text(&db, "PRAGMA journal_mode=wal");
    db.execute_batch(TABLE).unwrap();
    let mut n = 0;
    wait_for("the log to begin later", || {
        for _ in 0..100 {
            insert(&db).unwrap();
            n += 1;
        }
        first_in_log(&primary.meta("a.db")) > 100
    });
    drop(db);
    assert_same(&primary, &replica, "a.db");
    primary.stop();
    let file = primary.data().join("files/a.db");
    let mut bytes = fs::read(&file).unwrap();
    bytes[..16].fill(7);
    fs::write(&file, bytes).unwrap();
    primary.launch();
    assert!(primary.log().contains("pages are damaged on this disk"));
    let other = primary.open("b.db");
    other.execute_batch(TABLE).unwrap();
    drop(other);
    assert_same(&primary, &replica, "b.db");
    assert_eq!(rows(&replica.open("a.db")), n);
    assert_same(&primary, &replica, "a.db");
}

/// jepsen, `large+schema+vacuum`, `disk-damaged`, seed 16001.
#[test]
fn a_replica_without_power_and_log_shows_no_half_written_file() {
    let dir = litefs_testkit::fixture!();
    let mut primary = Node::primary(dir.path(), "");
    let mut replica = Node::replica(dir.path(), "replica", &primary, "");
    make_other(&primary.path("a.db"), 3);
    assert_same(&primary, &replica, "a.db");
    let meta = replica.meta("a.db");
    primary.stop();
    replica.kill();
    // Imitate a power cut that loses half of the unsynced writes.
    fs::remove_file(replica.data().join("session")).unwrap();
    for segment in fs::read_dir(meta.join("log")).unwrap() {
        let path = segment.unwrap().path();
        let mut bytes = fs::read(&path).unwrap();
        bytes[48..].fill(7);
        fs::write(&path, bytes).unwrap();
    }
    for name in ["page-checksums.0", "page-checksums.1"] {
        let _ = fs::remove_file(meta.join(name));
    }
    let file = replica.data().join("files/a.db");
    let mut bytes = fs::read(&file).unwrap();
    bytes[..4096].fill(0);
    fs::write(&file, bytes).unwrap();
    for _ in 0..2 {
        replica.spawn();
        wait_for("the replica to be mounted", || {
            replica.log().contains(": mounted ")
        });
        assert!(!replica.path("a.db").exists(), "{}", replica.log());
        replica.kill();
    }
    replica.spawn();
    primary.launch();
    replica.wait_until_ready();
    assert_same(&primary, &replica, "a.db");
}

/// Calls `damage` with the bytes of a replica's file. The log begins after a snapshot, and cannot
/// restore them. The replica starts three times while the primary is away.
fn assert_damage_is_not_shown(damage: impl FnOnce(&mut [u8])) {
    let dir = litefs_testkit::fixture!();
    let short_log = Options {
        data_keys: ", segment-size: 64KiB".into(),
        ..Options::default()
    };
    let mut primary = Node::primary_with(dir.path(), short_log);
    make_other(&primary.path("a.db"), 300);
    let db = primary.open("a.db");
    wait_for("the log to be reset", || {
        insert(&db).unwrap();
        first_in_log(&primary.meta("a.db")) > 1
    });
    let mut replica = Node::replica(dir.path(), "replica", &primary, "");
    assert_same(&primary, &replica, "a.db");
    insert(&db).unwrap();
    drop(db);
    assert_same(&primary, &replica, "a.db");
    primary.stop();
    replica.stop();
    // Without this file the next start assumes a power cut.
    fs::remove_file(replica.data().join("session")).unwrap();
    let file = replica.data().join("files/a.db");
    let mut bytes = fs::read(&file).unwrap();
    damage(&mut bytes);
    fs::write(&file, bytes).unwrap();
    let ends: [fn(&mut Node); 3] = [Node::kill, Node::stop, |_| ()];
    for end in ends {
        replica.spawn();
        wait_for("the replica to be mounted", || {
            replica.log().contains(": mounted ")
        });
        let opened = fs::File::open(replica.path("a.db"));
        assert!(opened.is_err(), "{}", replica.log());
        end(&mut replica);
    }
    primary.launch();
    replica.wait_until_ready();
    assert_same(&primary, &replica, "a.db");
}

#[test]
fn a_replica_shows_no_file_that_lost_its_header_with_the_power() {
    assert_damage_is_not_shown(|bytes| bytes.fill(0));
}

#[test]
#[ignore = "nightly"]
fn a_replica_shows_no_file_that_lost_other_pages_with_the_power() {
    assert_damage_is_not_shown(|bytes| bytes[4096..].fill(0));
}
