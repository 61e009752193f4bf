//! No page leaves a node if its frame fails SQLite's checksum (INV-DB-9).

use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;

use rusqlite::Connection;

use crate::cli_cluster::succeeds;
use crate::election::create;
use crate::harness::{Cluster, Node, Options, assert_same, wait_for};
use crate::loans::{count, insert, patient};

/// Writes a row, damages its frame, and commits.
fn try_damaged(node: &Node, db: &Connection) -> rusqlite::Result<()> {
    db.execute_batch("BEGIN IMMEDIATE").unwrap();
    insert(db, "damaged").unwrap();
    db.cache_flush().unwrap();
    let path = node.path("a.db-wal");
    let bytes = fs::read(&path).unwrap();
    let at = bytes.windows(7).rposition(|bytes| bytes == b"damaged");
    // A disk does not write through the mount. Without passthrough, the cache has the page.
    let path = match node.has_passthrough() {
        true => node.data().join("files/a.db-wal"),
        false => path,
    };
    let wal = OpenOptions::new().write(true).open(path).unwrap();
    wal.write_all_at(b"?", at.unwrap() as u64 - 100).unwrap();
    db.execute_batch("COMMIT")
}

pub(crate) fn commit_damaged(node: &Node, db: &Connection) {
    try_damaged(node, db).unwrap();
    wait_for("the status to name the database", || {
        succeeds(node, &["status"]).contains("fails SQLite's checksum")
    });
}

/// Returns whether a copy of the WAL in `quarantine` has a text.
fn is_kept(node: &Node, text: &str) -> bool {
    let files = fs::read_dir(node.meta("a.db").join("quarantine")).unwrap();
    let mut copies = files.map(|file| fs::read(file.unwrap().path()).unwrap());
    copies.any(|copy| {
        copy.windows(text.len())
            .any(|bytes| bytes == text.as_bytes())
    })
}

fn write_first_row(node: &Node) -> Connection {
    let db = create(node, "a.db", "wal");
    // A sync of the WAL fails once the damage is known.
    db.pragma_update(None, "synchronous", "normal").unwrap();
    insert(&db, "first").unwrap();
    db
}

#[test]
fn a_damaged_frame_stays_on_its_node_and_a_restart_goes_on_without_it() {
    let dir = litefs_testkit::fixture!();
    let mut primary = Node::primary(dir.path(), "");
    let replica = Node::replica(dir.path(), "replica", &primary, "");
    let db = write_first_row(&primary);
    assert_same(&primary, &replica, "a.db");
    let before = replica.pos("a.db");
    commit_damaged(&primary, &db);
    insert(&db, "afterwards").unwrap();
    assert!(db.execute_batch("PRAGMA wal_checkpoint").is_err());
    assert_eq!(primary.pos("a.db"), before);
    assert!(succeeds(&primary, &["lost", "list", "--json"]).contains("a damaged WAL"));
    drop(db);
    primary.stop();
    primary.launch();
    insert(&primary.open("a.db"), "next").unwrap();
    assert_same(&primary, &replica, "a.db");
    assert_eq!(count(&replica.open("a.db")), 2);
    assert!(is_kept(&primary, "afterwards"));
    assert!(!succeeds(&primary, &["status"]).contains("checksum"));
}

#[test]
fn a_primary_with_a_damaged_frame_can_give_its_role_away() {
    let dir = litefs_testkit::fixture!();
    let options = patient(Options {
        keys: "durability: gated\n".into(),
        ..Options::default()
    });
    let cluster = Cluster::start(dir.path(), 3, &options);
    let old = cluster.primary();
    let (node, new) = (&cluster.nodes[old], cluster.others(old)[0]);
    let db = write_first_row(node);
    cluster.assert_same("a.db");
    commit_damaged(node, &db);
    cluster.promote(new);
    insert(&cluster.nodes[new].open("a.db"), "next").unwrap();
    cluster.assert_same("a.db");
    assert_eq!(count(&db), 2);
    assert!(is_kept(node, "damaged"));
    assert!(!succeeds(node, &["status"]).contains("checksum"));
}

#[test]
fn with_write_forwarding_no_commit_follows_a_damaged_frame_for_a_loan_to_drop() {
    let dir = litefs_testkit::fixture!();
    let options = patient(Options {
        keys: "write-forwarding: sqlite\n".into(),
        ..Options::default()
    });
    let cluster = Cluster::start(dir.path(), 3, &options);
    let primary = cluster.primary();
    let [node, replica] = [primary, cluster.others(primary)[0]].map(|index| &cluster.nodes[index]);
    let db = write_first_row(node);
    cluster.assert_same("a.db");
    commit_damaged(node, &db);
    let wal_len = || node.path("a.db-wal").metadata().unwrap().len();
    let len_before = wal_len();
    assert!(insert(&db, "afterwards").is_err());
    assert_eq!((wal_len(), count(&db)), (len_before, 2));
    insert(&replica.open("a.db"), "borrowed").unwrap();
    insert(&db, "next").unwrap();
    cluster.assert_same("a.db");
    assert_eq!(count(&db), 3);
    assert!(is_kept(node, "damaged"));
}

#[test]
fn a_write_into_a_committed_frame_is_refused() {
    let dir = litefs_testkit::fixture!();
    let options = patient(Options {
        keys: "durability: quorum\n".into(),
        ..Options::default()
    });
    let cluster = Cluster::start(dir.path(), 3, &options);
    let node = &cluster.nodes[cluster.primary()];
    let db = write_first_row(node);
    let wal = OpenOptions::new().write(true).open(node.path("a.db-wal"));
    let refused = wal.unwrap().write_all_at(b"?", 1000).unwrap_err();
    assert_eq!(refused.raw_os_error(), Some(libc::EIO));
    assert!(node.log().contains("tried to change frame 1 of"));
    insert(&db, "next").unwrap();
    cluster.assert_same("a.db");
}

#[test]
fn a_damaged_commit_that_would_wait_for_other_nodes_fails() {
    let dir = litefs_testkit::fixture!();
    let options = patient(Options {
        keys: "durability: quorum\nwrite-forwarding: sqlite\n".into(),
        ..Options::default()
    });
    let cluster = Cluster::start(dir.path(), 3, &options);
    let primary = cluster.primary();
    if !cluster.nodes[primary].has_passthrough() {
        litefs_testkit::skip!("the kernel has no passthrough");
    }
    drop(write_first_row(&cluster.nodes[primary]));
    for index in [primary, cluster.others(primary)[0]] {
        cluster.wait_until_level("a.db");
        let node = &cluster.nodes[index];
        let db = node.open("a.db");
        assert!(try_damaged(node, &db).is_err());
        assert!(node.log().contains("a commit fails SQLite's checksum"));
        insert(&db, "next").unwrap();
    }
    cluster.assert_same("a.db");
    assert_eq!(count(&cluster.nodes[primary].open("a.db")), 3);
}

#[test]
fn a_wal_with_a_torn_last_commit_can_be_copied_in_before_its_database() {
    let dir = litefs_testkit::fixture!();
    let plain = Connection::open(dir.path().join("plain.db")).unwrap();
    let sql = "PRAGMA journal_mode=wal; CREATE TABLE t(v); INSERT INTO t VALUES('torn')";
    plain.execute_batch(sql).unwrap();
    let mut wal = fs::read(dir.path().join("plain.db-wal")).unwrap();
    *wal.last_mut().unwrap() ^= 1;
    let options = patient(Options {
        keys: "durability: quorum\n".into(),
        ..Options::default()
    });
    let cluster = Cluster::start(dir.path(), 3, &options);
    let node = &cluster.nodes[cluster.primary()];
    drop(create(node, "a.db", "wal"));
    cluster.assert_same("a.db");
    fs::write(node.path("a.db"), "").unwrap();
    fs::write(node.path("a.db-wal"), wal).unwrap();
    fs::copy(dir.path().join("plain.db"), node.path("a.db")).unwrap();
    assert_eq!(count(&node.open("a.db")), 0);
    cluster.assert_same("a.db");
}
