//! A program opens its database for each request, and each close is that of the last connection.

use crate::harness::{Node, Options};

#[test]
fn many_short_connections_leave_no_wal_and_no_lock_behind() {
    let dir = litefs_testkit::fixture!();
    let node = Node::primary_with(dir.path(), Options::default());
    let run = |sql| node.open("app.db").execute_batch(sql).unwrap();
    run("PRAGMA journal_mode=wal; CREATE TABLE t(v)");
    for _ in 0..150 {
        run("SELECT * FROM t");
        assert!(!node.path("app.db-wal").exists() && !node.path("app.db-shm").exists());
    }
    run("PRAGMA locking_mode=exclusive; SELECT * FROM t");
    run("PRAGMA journal_mode=delete");
}
