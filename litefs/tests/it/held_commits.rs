//! Commits that wait for a majority while their programs, or others, do something else.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use crate::election::create;
use crate::harness::{Cluster, Options, PATIENCE, wait_for};
use crate::loans::{count, insert};

fn start(dir: &Path) -> (Cluster, usize) {
    let options = Options {
        keys: "durability: quorum\n".into(),
        ..Options::default()
    };
    let cluster = Cluster::start(dir, 3, &options);
    let primary = cluster.primary();
    (cluster, primary)
}

fn kill_others(cluster: &mut Cluster, primary: usize) {
    cluster.wait_until_level("a.db");
    for other in cluster.others(primary) {
        cluster.nodes[other].kill();
    }
}

/// Starts the others again, and requires that writes go on and that all nodes agree. Returns how many rows there are.
pub(crate) fn recover(cluster: &mut Cluster) -> i64 {
    for node in 0..cluster.nodes.len() {
        if cluster.nodes[node].has_ended() {
            cluster.nodes[node].launch();
        }
    }
    wait_for("writes to go on", || {
        insert(&cluster.nodes[cluster.primary()].open("a.db"), "after").is_ok()
    });
    cluster.assert_same("a.db");
    count(&cluster.nodes[0].open("a.db"))
}

/// The wal-index never shows its commit, and the next transaction begins in its place.
#[test]
fn a_writer_killed_during_a_pending_commit_harms_no_other_commit() {
    let Some(shell) = crate::find_program("sqlite3", "SQLITE3") else {
        return;
    };
    let dir = litefs_testkit::fixture!();
    let (mut cluster, primary) = start(dir.path());
    let other = create(&cluster.nodes[primary], "a.db", "wal");
    insert(&other, "first").unwrap();
    cluster.wait_until_level("a.db");
    let before = cluster.nodes[primary].pos("a.db");
    for follower in cluster.others(primary) {
        cluster.nodes[follower].suspend();
    }
    let mut program = Command::new(shell)
        .arg(cluster.nodes[primary].path("a.db"))
        .arg("INSERT INTO t(v) VALUES('killed')")
        .spawn()
        .unwrap();
    wait_for("its commit to wait", || {
        cluster.nodes[primary].pos("a.db") != before
    });
    program.kill().unwrap();
    for follower in cluster.others(primary) {
        cluster.nodes[follower].resume();
    }
    program.wait().unwrap();
    let mut rows = 2;
    for _ in 0..3 {
        wait_for("writes to go on", || insert(&other, "next").is_ok());
        rows += 1;
    }
    let log = cluster.nodes[primary].log();
    assert!(
        log.contains("a program ended while its commit waited"),
        "{log}"
    );
    drop(other);
    assert_eq!(recover(&mut cluster), rows + 1);
}

#[test]
fn a_checkpoint_while_a_commit_is_in_doubt_leaves_the_database_to_be_written() {
    litefs_testkit::require_mount!();
    for is_closed in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let (mut cluster, primary) = start(dir.path());
        let db = create(&cluster.nodes[primary], "a.db", "wal");
        for _ in 0..20 {
            insert(&db, "first").unwrap();
        }
        let other = (!is_closed).then(|| cluster.nodes[primary].open("a.db"));
        kill_others(&mut cluster, primary);
        std::thread::scope(|scope| {
            if let Some(other) = other {
                scope.spawn(move || {
                    other.busy_timeout(PATIENCE).unwrap();
                    // Whether it can is not the matter.
                    let _ = other.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(()));
                });
            }
            insert(&db, "doubt").unwrap_err();
            drop(db);
        });
        let rows = recover(&mut cluster);
        assert!((21..=22).contains(&rows), "{rows} rows");
        // Also where it was in doubt.
        cluster.promote(primary);
        insert(&cluster.nodes[primary].open("a.db"), "there").unwrap();
    }
}

/// With `locking_mode=EXCLUSIVE`, and for the first commit of PERSIST, SQLite makes a journal and ends it by a write.
#[test]
fn a_new_journal_that_ends_by_a_write_waits_for_a_majority() {
    litefs_testkit::require_mount!();
    for pragma in ["locking_mode=exclusive", "journal_mode=persist"] {
        let dir = tempfile::tempdir().unwrap();
        let (mut cluster, primary) = start(dir.path());
        drop(create(&cluster.nodes[primary], "a.db", "delete"));
        let db = cluster.nodes[primary].open("a.db");
        db.query_row(&format!("PRAGMA {pragma}"), [], |_| Ok(()))
            .unwrap();
        if pragma.starts_with("locking") {
            insert(&db, "first").unwrap();
        }
        kill_others(&mut cluster, primary);
        let refused = insert(&db, "doubt");
        assert!(refused.is_err(), "{pragma}: a commit without a majority");
        drop(db);
        recover(&mut cluster);
    }
}

/// SQLite 3.40 writes such a commit without checksums.
#[test]
fn a_commit_after_a_savepoint_that_was_rolled_back_waits_for_a_majority() {
    let Some(shell) = crate::find_program("sqlite3", "SQLITE3") else {
        return;
    };
    litefs_testkit::require_mount!();
    let double = "INSERT INTO t(v) SELECT randomblob(900) FROM t;";
    let transaction = format!(
        "BEGIN; {double} SAVEPOINT s; {} ROLLBACK TO s; {double}",
        double.repeat(5)
    );
    let dir = tempfile::tempdir().unwrap();
    let (mut cluster, primary) = start(dir.path());
    let watching = create(&cluster.nodes[primary], "a.db", "wal");
    // Its pages are written again and again.
    watching.execute_batch("CREATE INDEX i ON t(v)").unwrap();
    insert(&watching, "first").unwrap();
    let mut child = Command::new(shell)
        .args(["-bail", "-cmd", ".timeout 30000"])
        .arg(cluster.nodes[primary].path("a.db"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut run = |sql: &str, done: &str| {
        writeln!(stdin, "{sql}; SELECT '{done}';").unwrap();
        lines.any(|line| line.unwrap() == done)
    };
    assert!(run("PRAGMA cache_size=10", "ready"));
    // With it, and as the first one after such a commit.
    assert!(run(&format!("{transaction} COMMIT"), "committed"));
    assert!(run("INSERT INTO t(v) VALUES('next')", "next"));
    let rows = count(&watching);
    assert!(run(&transaction, "about to commit"));
    kill_others(&mut cluster, primary);
    assert!(!run("COMMIT", "committed"), "a commit without a majority");
    child.wait().unwrap();
    drop(watching);
    let after = recover(&mut cluster);
    assert!(after > rows, "{after} rows, and {rows} before");
}

/// In a plain directory it writes to a file that nobody else has.
#[test]
fn a_connection_to_a_removed_database_writes_nothing_into_its_successor() {
    let dir = litefs_testkit::fixture!();
    let (cluster, primary) = start(dir.path());
    let node = &cluster.nodes[primary];
    let old = create(node, "a.db", "wal");
    insert(&old, "old").unwrap();
    for suffix in ["", "-wal", "-shm"] {
        std::fs::remove_file(node.path(&format!("a.db{suffix}"))).unwrap();
    }
    let new = create(node, "a.db", "wal");
    insert(&new, "new").unwrap();
    for _ in 0..3 {
        let _ = insert(&old, "old"); // whatever SQLite says of it
        insert(&new, "new").unwrap();
    }
    cluster.assert_same("a.db");
    for node in &cluster.nodes {
        let db = node.open("a.db");
        let olds: i64 = db
            .query_row("SELECT count(*) FROM t WHERE v='old'", [], |r| r.get(0))
            .unwrap();
        assert_eq!((count(&db), olds), (4, 0));
    }
}
