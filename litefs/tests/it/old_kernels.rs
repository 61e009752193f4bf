//! Tests for kernels without FUSE passthrough. `writeback` has more about their cache.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use rusqlite::{Connection, OpenFlags};

use crate::election::create;
use crate::harness::{Cluster, Node, Options, PATIENCE, wait_for};
use crate::loans::insert;

pub(crate) const OFF: &str = ", passthrough: \"off\"";
/// Keys of `fuse` for a node with passthrough, and for one without.
pub(crate) const BOTH_PATHS: [&str; 2] = ["", OFF];

fn rows(node: &Node) -> Option<i64> {
    let db =
        Connection::open_with_flags(node.path("a.db"), OpenFlags::SQLITE_OPEN_READ_ONLY).ok()?;
    db.busy_timeout(PATIENCE).ok()?;
    db.query_row("SELECT count(*) FROM t", [], |row| row.get(0))
        .ok()
}

/// SQLite sets the length of a mapped file also before a checkpoint copies pages. Up to 3.50.1 a
/// savepoint that is rolled back leaves a commit that only the wal-index knows, so that the file
/// has to tell.
#[test]
fn a_mapped_checkpoint_takes_no_replica_back() {
    let Some(shell) = crate::find_program("sqlite3", "SQLITE3") else {
        return;
    };
    litefs_testkit::require_mount!();
    const ROWS: i64 = 2000;
    let dir = tempfile::tempdir().unwrap();
    let primary = Node::primary(dir.path(), OFF);
    let replica = Node::replica(dir.path(), "replica", &primary, OFF);
    let mut child = Command::new(shell)
        .args(["-bail", "-cmd", ".timeout 30000"])
        .arg(primary.path("a.db"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut run = |sql: &str| {
        writeln!(stdin, "{sql}; SELECT 'done';").unwrap();
        assert!(lines.any(|line| line.unwrap() == "done"), "{sql}");
    };
    run(
        "PRAGMA mmap_size=268435456; PRAGMA journal_mode=wal; PRAGMA wal_autocheckpoint=0; PRAGMA cache_size=10; \
         CREATE TABLE t(v); INSERT INTO t VALUES('first'); PRAGMA wal_checkpoint",
    );
    run(&format!(
        "WITH RECURSIVE c(i) AS (SELECT 2 UNION ALL SELECT i+1 FROM c WHERE i<{ROWS}) \
         INSERT INTO t SELECT 'base' || i || hex(randomblob(400)) FROM c"
    ));
    wait_for("the replica to have the rows", || {
        rows(&replica) == Some(ROWS)
    });
    // The rows fill their pages, so that each update splits them.
    run(
        "BEGIN; UPDATE t SET v = v || 'y' WHERE rowid < 40; SAVEPOINT s; UPDATE t SET v = v || 'z'; ROLLBACK TO s; \
         UPDATE t SET v = v || 'w' WHERE rowid < 5; COMMIT",
    );
    std::thread::scope(|scope| {
        let checkpoint = scope.spawn(|| run("PRAGMA wal_checkpoint"));
        while !checkpoint.is_finished() {
            assert_eq!(rows(&replica), Some(ROWS));
        }
    });
    let updated = "SELECT count(*) FROM t WHERE v LIKE '%yw'";
    wait_for("the replica to have the last transaction", || {
        assert_eq!(rows(&replica), Some(ROWS));
        let db = replica.open("a.db");
        db.query_row(updated, [], |row| row.get::<_, i64>(0)) == Ok(4)
    });
    drop(stdin);
    assert!(child.wait().unwrap().success());
}

/// The wal-index that shows it is in memory that the kernel writes back up to half a minute later.
#[test]
fn a_commit_that_waited_is_seen_at_once() {
    let dir = litefs_testkit::fixture!();
    let options = Options {
        fuse_keys: OFF.into(),
        keys: "durability: quorum\n".into(),
        ..Options::default()
    };
    let cluster = Cluster::start(dir.path(), 1, &options);
    let node = &cluster.nodes[0];
    let db = create(node, "a.db", "wal");
    let is_seen = || {
        let answer = node.ask("GET", "/v1/wait?db=a.db&consistency=strong&timeout=2s");
        answer.is_some_and(|answer| answer.starts_with("HTTP/1.1 200"))
    };
    for i in 0..10 {
        insert(&db, "x").unwrap();
        assert!(is_seen(), "commit {i} is not seen");
        if i == 5 {
            db.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(()))
                .unwrap();
            assert!(is_seen(), "after a checkpoint");
        }
    }
    drop(db);
    assert!(is_seen(), "after the last close");
}

/// The daemon has the wal-index open in its own mount, and closing it writes pages back.
#[test]
fn a_daemon_with_files_open_in_its_own_mount_ends_at_a_signal() {
    let dir = litefs_testkit::fixture!();
    let mut primary = Node::primary(dir.path(), OFF);
    let mut replica = Node::replica(dir.path(), "replica", &primary, OFF);
    drop(create(&primary, "a.db", "wal"));
    let signals = [libc::SIGTERM, libc::SIGKILL].repeat(4);
    for (count, signal) in (1..).zip(signals) {
        let writer = primary.open("a.db");
        insert(&writer, "row").unwrap();
        wait_for("the replica to have the row", || {
            rows(&replica) == Some(count)
        });
        let reader = replica.open("a.db");
        assert_eq!(crate::election::count(&reader), count);
        for node in [&mut replica, &mut primary] {
            crate::election::signal(node, signal);
            wait_for("the daemon to end", || node.has_ended());
        }
        drop((writer, reader));
        primary.launch();
        replica.launch();
    }
}
