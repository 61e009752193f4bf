//! A program opens its database for each request, and litefs keeps the empty WAL in between.

use std::fs;

use crate::harness::{Cluster, Node, Options, wait_for};

fn create(node: &Node) {
    let db = node.open("app.db");
    db.execute_batch("PRAGMA journal_mode=wal; CREATE TABLE t(v)")
        .unwrap();
}

fn read(node: &Node) -> i64 {
    let db = node.open("app.db");
    db.query_row("SELECT count(*) FROM t", [], |row| row.get(0))
        .unwrap()
}

fn read_until_kept(node: &Node) {
    wait_for("a kept WAL", || {
        (0..60).for_each(|_| _ = read(node));
        node.path("app.db-wal").exists()
    });
}

fn insert(node: &Node) {
    let db = node.open("app.db");
    db.execute_batch("PRAGMA synchronous=normal; INSERT INTO t VALUES (1)")
        .unwrap();
}

#[test]
fn a_few_connections_leave_no_wal() {
    let dir = testkit::fixture!();
    let node = Node::primary_with(dir.path(), Options::default());
    create(&node);
    for _ in 0..30 {
        read(&node);
        assert!(!node.path("app.db-wal").exists());
    }
}

#[test]
fn the_close_after_a_write_still_checkpoints() {
    let dir = testkit::fixture!();
    let node = Node::primary_with(dir.path(), Options::default());
    create(&node);
    for rows in 1..=10 {
        read_until_kept(&node);
        insert(&node);
        let copy = dir.path().join(format!("{rows}.db"));
        fs::copy(node.path("app.db"), &copy).unwrap();
        let copy = rusqlite::Connection::open(copy).unwrap();
        let found = copy.query_row("SELECT count(*) FROM t", [], |row| row.get(0));
        assert_eq!(found, Ok(rows));
    }
}

#[test]
fn the_journal_mode_can_be_changed_once_the_reads_end() {
    let dir = testkit::fixture!();
    let node = Node::primary_with(dir.path(), Options::default());
    create(&node);
    read_until_kept(&node);
    let db = node.open("app.db");
    wait_for("the change", || {
        let mode = db.query_row("PRAGMA journal_mode=delete", [], |row| row.get(0));
        mode == Ok("delete".to_owned())
    });
    insert(&node);
    assert_eq!(read(&node), 1);
}

#[test]
fn a_database_with_a_kept_wal_is_replaced_and_removed_as_any_other() {
    let dir = testkit::fixture!();
    let node = Node::primary_with(dir.path(), Options::default());
    create(&node);
    let empty = fs::read(node.path("app.db")).unwrap();
    insert(&node);
    read_until_kept(&node);
    fs::write(node.path("app.db"), empty).unwrap();
    assert_eq!(read(&node), 0);
    insert(&node);
    read_until_kept(&node);
    fs::remove_file(node.path("app.db")).unwrap();
    create(&node);
    assert_eq!(read(&node), 0);
}

#[test]
fn a_kept_wal_goes_through_a_handoff() {
    let dir = testkit::fixture!();
    let cluster = Cluster::start(dir.path(), 3, &Options::default());
    let old = cluster.primary();
    create(&cluster.nodes[old]);
    insert(&cluster.nodes[old]);
    read_until_kept(&cluster.nodes[old]);
    let new = cluster.others(old)[0];
    cluster.promote(new);
    insert(&cluster.nodes[new]);
    wait_for("the row", || read(&cluster.nodes[old]) == 2);
}
