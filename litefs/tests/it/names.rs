//! Databases and files with names that litefs uses for something else: `NAME-pos` and `NAME-lock`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::harness::{Cluster, Node, Options, assert_same, wait_for};

fn make(node: &Node, name: &str) {
    let db = node.open(name);
    db.execute_batch("CREATE TABLE t(v); INSERT INTO t VALUES(1)")
        .unwrap();
}

fn rows(node: &Node, name: &str) -> i64 {
    let db = node.open(name);
    db.query_row("SELECT count(*) FROM t", [], |row| row.get(0))
        .unwrap_or_else(|error| panic!("{name}: {error}"))
}

#[test]
#[ignore = "nightly"]
fn a_database_named_like_a_position_or_lock_file_reaches_all_nodes() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 2, &Options::default());
    let primary = cluster.primary();
    let other = cluster.others(primary)[0];
    let names = [
        "shop-pos",
        "shop-lock",
        "dir/kiosk-pos",
        "shop",
        "dir/kiosk",
    ];
    fs::create_dir(cluster.nodes[primary].path("dir")).unwrap();
    for name in names {
        make(&cluster.nodes[primary], name);
    }
    for leader in [other, primary] {
        cluster.promote(leader);
        for name in names {
            let db = cluster.nodes[leader].open(name);
            db.execute("INSERT INTO t VALUES(2)", []).unwrap();
            for node in &cluster.nodes {
                wait_for("the row on all nodes", || {
                    rows(node, name) == rows(&cluster.nodes[leader], name)
                });
            }
        }
    }
    for node in &mut cluster.nodes {
        node.stop();
    }
    for node in &mut cluster.nodes {
        node.spawn();
    }
    for node in &mut cluster.nodes {
        node.wait_until_ready();
    }
    for node in &cluster.nodes {
        for name in names {
            wait_for("all rows after a restart", || rows(node, name) == 3);
        }
    }
}

#[test]
fn a_name_that_shows_a_position_cannot_be_taken_and_the_log_says_why() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary(dir.path(), "");
    let replica = Node::replica(dir.path(), "replica", &primary, "");
    make(&primary, "shop");
    assert_same(&primary, &replica, "shop");
    for (node, name) in [
        (&primary, "shop-pos"),
        (&primary, "shop-lock"),
        (&replica, "shop-pos"),
    ] {
        let pos = node.pos("shop");
        let refused = rusqlite::Connection::open(node.path(name))
            .and_then(|db| db.execute_batch("CREATE TABLE t(v)"));
        assert!(refused.is_err(), "{name}");
        assert!(fs::write(node.path("shop-pos"), "notes").is_err());
        assert_eq!(node.pos("shop"), pos);
        let log = node.log();
        assert!(
            log.contains("this name is reserved for another database") && log.contains(name),
            "{log}"
        );
    }
    // An ordinary file that was there first stays what it is, and its database shows no position.
    fs::write(primary.path("notes-pos"), "mine").unwrap();
    make(&primary, "notes");
    assert_eq!(
        fs::read_to_string(primary.path("notes-pos")).unwrap(),
        "mine"
    );
    fs::remove_file(primary.path("notes-pos")).unwrap();
    assert!(primary.pos("notes").unwrap().contains('/'));
}

/// A file that nobody can write until this is dropped.
struct Frozen(PathBuf);

impl Drop for Frozen {
    fn drop(&mut self) {
        chattr("-i", &self.0);
    }
}

fn chattr(flag: &str, file: &Path) -> bool {
    let changed = Command::new("chattr").arg(flag).arg(file).status();
    changed.is_ok_and(|status| status.success())
}

#[test]
fn a_database_that_cannot_be_opened_does_not_block_a_handoff() {
    let dir = litefs_testkit::fixture!();
    let cluster = Cluster::start(dir.path(), 2, &Options::default());
    let primary = cluster.primary();
    let other = cluster.others(primary)[0];
    for name in ["a.db", "frozen.db"] {
        make(&cluster.nodes[primary], name);
        cluster.wait_until_level(name);
    }
    let file = cluster.nodes[primary].data().join("files/frozen.db");
    if !chattr("+i", &file) {
        litefs_testkit::skip!("the file system has no immutable files");
    }
    let frozen = Frozen(file);
    cluster.promote(other);
    for name in ["a.db", "frozen.db"] {
        let db = cluster.nodes[other].open(name);
        db.execute("INSERT INTO t VALUES(2)", []).unwrap();
    }
    drop(frozen);
    cluster.assert_same("a.db");
    cluster.assert_same("frozen.db");
}
