//! Databases that are made, or copied into the mount, while their node is not the primary or the role is on its way.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use rusqlite::{Connection, ErrorCode};

use crate::election::{StopOnDrop, create};
use crate::harness::{Cluster, Node, Options, PATIENCE, assert_same, free_ports, wait_for};

const TABLE: &str = "CREATE TABLE IF NOT EXISTS t(id INTEGER PRIMARY KEY, v)";

fn is_locked(error: &rusqlite::Error) -> bool {
    error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy)
}

fn is_busy(result: rusqlite::Result<()>) -> bool {
    result.is_err_and(|error| is_locked(&error))
}

/// An application that starts on all nodes, and makes its tables where they are missing.
#[test]
#[ignore = "nightly"]
fn a_program_on_a_replica_waits_to_make_a_database_and_finds_what_the_primary_made() {
    litefs_testkit::require_mount!();
    for mode in ["wal", "delete"] {
        let dir = tempfile::tempdir().unwrap();
        let cluster = Cluster::start(dir.path(), 2, &Options::default());
        let primary = cluster.primary();
        let other = cluster.others(primary)[0];
        let there = cluster.nodes[other].open("a.db");
        there.busy_timeout(Duration::from_millis(300)).unwrap();
        let began = Instant::now();
        assert!(is_busy(there.execute_batch(TABLE)), "{mode}");
        assert!(began.elapsed() >= Duration::from_millis(250), "{mode}");
        let made = create(&cluster.nodes[primary], "a.db", mode);
        made.execute("INSERT INTO t(v) VALUES(1)", []).unwrap();
        cluster.wait_until_level("a.db");
        there.execute_batch(TABLE).unwrap();
        let insert = || there.execute("INSERT INTO t(v) VALUES(2)", []).map(drop);
        assert!(is_busy(insert()), "{mode}");
        cluster.promote(other);
        insert().unwrap();
        cluster.assert_same("a.db");
        let rows: i64 = made
            .query_row("SELECT count(*) FROM t", [], |r| r.get(0))
            .unwrap();
        assert_eq!(rows, 2, "{mode}");
    }
}

fn table_count(db: &Connection) -> rusqlite::Result<i64> {
    db.query_row("SELECT count(*) FROM sqlite_schema", [], |row| row.get(0))
}

/// Returns a cluster of two, and the indexes of its primary and its replica.
fn pair(dir: &std::path::Path, keys: &str, fuse_keys: &str) -> (Cluster, usize, usize) {
    let options = Options {
        keys: keys.into(),
        fuse_keys: fuse_keys.into(),
        lease_keys: ", ttl: 3s".into(),
        ..Options::default()
    };
    let cluster = Cluster::start(dir, 2, &options);
    let primary = cluster.primary();
    (cluster, primary, 1 - primary)
}

/// Readers of empty databases are idle, or in a transaction, when the first pages arrive.
fn assert_readers_follow_from_empty(keys: &str, fuse_keys: &str) {
    let dir = litefs_testkit::fixture!();
    let (cluster, primary, other) = pair(dir.path(), keys, fuse_keys);
    let cases = [
        ("wal", false),
        ("wal", true),
        ("delete", false),
        ("delete", true),
    ];
    let readers = cases.map(|(mode, is_long)| {
        let name = format!("{mode}-{is_long}.db");
        // The primary has an empty file, or none.
        if is_long {
            assert_eq!(table_count(&cluster.nodes[primary].open(&name)), Ok(0));
        }
        (cluster.nodes[other].open(&name), name, mode, is_long)
    });
    for (reader, name, mode, is_long) in &readers {
        if *is_long {
            reader.execute_batch("BEGIN").unwrap();
        }
        assert_eq!(table_count(reader), Ok(0), "{name}");
        reader.busy_timeout(Duration::from_millis(20)).unwrap();
        assert!(is_busy(reader.execute_batch(TABLE)), "{name}");
        reader.busy_timeout(PATIENCE).unwrap();

        let made = create(&cluster.nodes[primary], name, mode);
        made.execute("INSERT INTO t(v) VALUES(1)", []).unwrap();
        cluster.assert_same(name);
        if *is_long {
            assert_eq!(table_count(reader), Ok(0), "{name}");
            reader.execute_batch("COMMIT").unwrap();
        }
        assert_eq!(table_count(reader), Ok(1), "{name}");
    }
    cluster.promote(other);
    for (reader, name, ..) in &readers {
        reader.execute("INSERT INTO t(v) VALUES(2)", []).unwrap();
        cluster.assert_same(name);
    }
}

#[test]
fn an_empty_database_reads_as_empty_on_a_replica_until_its_pages_arrive() {
    assert_readers_follow_from_empty("", "");
}

#[test]
fn an_empty_database_reads_as_empty_on_the_writeback_cache() {
    assert_readers_follow_from_empty("", ", passthrough: off");
}

#[test]
fn an_empty_database_reads_as_empty_with_write_forwarding_and_a_quorum() {
    assert_readers_follow_from_empty("write-forwarding: sqlite\ndurability: quorum", "");
}

#[test]
fn an_empty_database_stays_readable_through_handoffs_and_no_old_reader_overwrites_it() {
    let dir = litefs_testkit::fixture!();
    let (cluster, primary, other) = pair(dir.path(), "", "");
    let [here, there] = [primary, other].map(|node| cluster.nodes[node].open("a.db"));
    for next in [other, primary] {
        cluster.promote(next);
        assert_eq!((table_count(&here), table_count(&there)), (Ok(0), Ok(0)));
    }
    there.execute_batch("BEGIN").unwrap();
    assert_eq!(table_count(&there), Ok(0));
    here.execute_batch(TABLE).unwrap();
    cluster.wait_until_level("a.db");
    cluster.promote(other);
    assert!(is_busy(there.execute_batch("CREATE TABLE stale(v)")));
    there.execute_batch("ROLLBACK").unwrap();
    there.execute("INSERT INTO t(v) VALUES(1)", []).unwrap();
    cluster.assert_same("a.db");
}

#[test]
fn a_replica_that_avoids_a_wal_waits_for_the_reader_of_an_empty_database() {
    let dir = litefs_testkit::fixture!();
    let (cluster, primary, other) = pair(dir.path(), "", ", replica-wal: avoid");
    let there = cluster.nodes[other].open("a.db");
    there.execute_batch("BEGIN").unwrap();
    assert_eq!(table_count(&there), Ok(0));
    drop(create(&cluster.nodes[primary], "a.db", "delete"));
    wait_for("a try", || {
        cluster.nodes[other].log().contains("cannot apply")
    });
    there.execute_batch("COMMIT").unwrap();
    cluster.assert_same("a.db");
    assert_eq!(table_count(&there), Ok(1));
    assert!(!cluster.nodes[other].path("a.db-wal").exists());
}

#[test]
fn a_reader_of_an_empty_database_sees_its_first_pages_on_a_replica_that_never_writes() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary(dir.path(), "");
    for (node, fuse_keys) in [("auto", ""), ("off", ", passthrough: off")] {
        let replica = Node::replica(dir.path(), node, &primary, fuse_keys);
        for mode in ["wal", "delete"] {
            let name = format!("{node}-{mode}.db");
            let reader = replica.open(&name);
            assert_eq!(table_count(&reader), Ok(0));
            let _made = create(&primary, &name, mode);
            assert_same(&primary, &replica, &name);
            assert_eq!(table_count(&reader), Ok(1), "{name}");
            reader.busy_timeout(Duration::from_millis(20)).unwrap();
            assert!(reader.execute_batch("CREATE TABLE u(v)").is_err(), "{name}");
        }
    }
}

#[test]
fn a_replica_that_lacks_the_pages_of_its_primary_shows_no_empty_schema() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary(dir.path(), "");
    drop(create(&primary, "a.db", "wal"));
    let options = |lease_keys: &str| Options {
        keys: "write-forwarding: sqlite\nskip-sync: true".into(),
        lease_keys: lease_keys.into(),
        ..Options::default()
    };
    let filtered = Node::replica_with(dir.path(), "f", &primary, options(", databases: [b.db]"));
    let mut cut_off = Node::replica_of_port(dir.path(), "c", free_ports(1)[0], options(""));
    cut_off.launch();
    let waiting = [&filtered, &cut_off].map(|node| node.open("a.db"));
    // This database is opened later, so the others have had their time.
    assert_eq!(table_count(&filtered.open("b.db")), Ok(0));
    for db in waiting {
        db.busy_timeout(Duration::from_millis(200)).unwrap();
        assert!(is_busy(table_count(&db).map(drop)));
    }
}

/// Programs on all nodes make one database after the other; each waits for its node's turn.
#[test]
#[ignore = "nightly"]
fn databases_are_made_throughout_handoffs() {
    let dir = litefs_testkit::fixture!();
    let cluster = Cluster::start(dir.path(), 3, &Options::default());
    let (stop, ended) = (AtomicBool::new(false), AtomicUsize::new(0));
    let made: Vec<AtomicUsize> = (0..3).map(|_| AtomicUsize::new(0)).collect();
    std::thread::scope(|scope| {
        for (i, node) in cluster.nodes.iter().enumerate() {
            let (stop, made, ended) = (&stop, &made[i], &ended);
            scope.spawn(move || {
                while !stop.load(Ordering::Acquire) {
                    let n = made.load(Ordering::Acquire);
                    let db = node.open(&format!("{i}-{n}.db"));
                    let mode = ["PRAGMA journal_mode=wal", "PRAGMA journal_mode=delete"][n % 2];
                    let done = db.query_row(mode, [], |_| Ok(()));
                    // If the turn takes seconds, the database reads as empty, and this pragma no
                    // longer waits (docs/internals/rare-cases.md).
                    if n % 2 == 0 && done.as_ref().is_err_and(is_locked) {
                        wait_for("its turn", || {
                            node.is_primary() || stop.load(Ordering::Acquire)
                        });
                        continue;
                    }
                    match done.and_then(|()| db.execute_batch(TABLE)) {
                        Ok(()) => made.store(n + 1, Ordering::Release),
                        // On a machine that is slow now and then, a lease may end in the middle of a commit.
                        Err(e) if e.sqlite_error_code() == Some(ErrorCode::SystemIoFailure) => {}
                        Err(error) => panic!("{i}-{n}.db: {error}"),
                    }
                }
                ended.fetch_add(1, Ordering::AcqRel);
            });
        }
        let stop = StopOnDrop(&stop);
        for round in 0..9 {
            let node = round % 3;
            cluster.promote(node);
            let before = made[node].load(Ordering::Acquire);
            wait_for("databases to be made", || {
                // Or the role goes by itself.
                let _ = cluster.nodes[node].ask("POST", "/promote");
                made[node].load(Ordering::Acquire) > before + 5
            });
        }
        drop(stop);
        // Who waits for its node's turn gets one.
        let mut node = 0;
        while ended.load(Ordering::Acquire) < 3 {
            cluster.promote(node);
            let at = Instant::now();
            wait_for("a moment to write", || {
                at.elapsed() > Duration::from_millis(300)
            });
            node = (node + 1) % 3;
        }
    });
    for (i, made) in made.iter().enumerate() {
        for n in 0..made.load(Ordering::Acquire) {
            cluster.wait_until_level(&format!("{i}-{n}.db"));
        }
    }
}

/// Copies as Go's `os.Create` does. litefs does not see the writes, so no node refuses them.
fn cp(from: &std::path::Path, to: &std::path::Path) {
    let mut how = std::fs::File::options();
    let mut to = how
        .read(true)
        .write(true)
        .create_new(true)
        .open(to)
        .unwrap();
    std::io::copy(&mut std::fs::File::open(from).unwrap(), &mut to).unwrap();
}

fn file_with_rows(dir: &std::path::Path, rows: usize) -> std::path::PathBuf {
    let path = dir.join("source.db");
    let db = Connection::open(&path).unwrap();
    db.execute_batch(TABLE).unwrap();
    for _ in 0..rows {
        db.execute("INSERT INTO t(v) VALUES(randomblob(2000))", [])
            .unwrap();
    }
    path
}

fn status(node: &Node) -> String {
    node.ask("GET", "/v1/status").unwrap()
}

/// The program opens and closes the file while litefs fills it, which is not to be taken for a copy
/// that somebody made here.
#[test]
fn a_database_that_a_program_waits_for_is_not_reported_as_local() {
    let dir = litefs_testkit::fixture!();
    let cluster = Cluster::start(dir.path(), 2, &Options::default());
    let primary = cluster.primary();
    let other = &cluster.nodes[cluster.others(primary)[0]];
    let source = dir.path().join("source.db");
    let made = Connection::open(&source).unwrap();
    let rows = "CREATE TABLE t(v); WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i+1 FROM n WHERE i<20000) \
                INSERT INTO t SELECT randomblob(1000) FROM n";
    made.execute_batch(rows).unwrap();
    drop(made);
    let count = || -> rusqlite::Result<i64> {
        let db = Connection::open(other.path("a.db"))?;
        db.busy_timeout(Duration::from_secs(1))?;
        db.query_row("SELECT count(*) FROM t", [], |row| row.get(0))
    };
    std::thread::scope(|scope| {
        let awaited = scope.spawn(|| {
            wait_for("the database on the replica", || count() == Ok(20_000));
        });
        cp(&source, &cluster.nodes[primary].path("a.db"));
        awaited.join().unwrap();
    });
    let is_named = |name: &str| {
        let log = other.log();
        let mut lines = log.lines();
        lines.any(|line| line.contains("a database was copied") && line.contains(name))
    };
    // A look that was put off has been taken by the time at which a later one is told.
    cp(&source, &other.path("own.db"));
    wait_for("the copy to be named", || is_named("db=own.db"));
    assert!(!is_named("db=a.db"), "{}", other.log());
}

/// A database of more than 64 MiB begins its log anew, so that other nodes get it as a snapshot.
#[test]
#[ignore = "nightly"]
fn a_snapshot_is_written_into_the_file_that_programs_have_open() {
    let dir = litefs_testkit::fixture!();
    let cluster = Cluster::start(dir.path(), 2, &Options::default());
    let primary = cluster.primary();
    let other = cluster.others(primary)[0];
    let there = cluster.nodes[other].open("a.db");
    there.busy_timeout(Duration::from_millis(50)).unwrap();
    assert!(is_busy(there.execute_batch(TABLE)));
    let source = file_with_rows(dir.path(), 1);
    let large = Connection::open(&source).unwrap();
    let rows = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i+1 FROM n LIMIT 80) \
                INSERT INTO t(v) SELECT randomblob(1000000) FROM n";
    large.execute_batch(rows).unwrap();
    large.close().unwrap();
    cp(&source, &cluster.nodes[primary].path("a.db"));
    cluster.wait_until_level("a.db");
    let log = cluster.nodes[other].log();
    assert!(log.contains("snapshot begins"), "{log}");
    let count = |db: &Connection| -> i64 {
        db.query_row("SELECT count(*) FROM t", [], |r| r.get(0))
            .unwrap()
    };
    assert_eq!(count(&there), 81);
    cluster.promote(other);
    there.execute("INSERT INTO t(v) VALUES(2)", []).unwrap();
    cluster.assert_same("a.db");
    assert_eq!(count(&cluster.nodes[primary].open("a.db")), 82);
}

/// What programs have open is filled in place, not renamed into place: a node that dies meanwhile has a part of it.
#[test]
#[ignore = "nightly"]
fn a_node_that_dies_while_it_fills_an_open_file_has_all_of_it_later() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 3, &Options::default());
    let source = file_with_rows(dir.path(), 3000);
    let steps = ["apply:logged", "apply.file:write", "apply:written"];
    for (i, step) in steps.into_iter().enumerate() {
        let name = format!("{i}.db");
        let primary = cluster.primary();
        let other = cluster.others(primary)[0];
        let node = &mut cluster.nodes[other];
        node.stop();
        node.options.env = vec![("LITEFS_CRASH_AT".into(), format!("{step}:1"))];
        node.launch();
        let there = node.open(&name);
        there.busy_timeout(Duration::from_millis(50)).unwrap();
        assert!(is_busy(there.execute_batch(TABLE)), "{step}");
        cp(&source, &cluster.nodes[primary].path(&name));
        let node = &mut cluster.nodes[other];
        wait_for("the node to die", || node.has_ended());
        drop(there);
        node.kill();
        node.options.env = Vec::new();
        node.launch();
        cluster.assert_same(&name);
        let rows: i64 = (cluster.nodes[other].open(&name))
            .query_row("SELECT count(*) FROM t", [], |r| r.get(0))
            .unwrap();
        assert_eq!(rows, 3000, "{step}");
    }
}

/// A database that was copied to a replica is named until its node is the primary, and the cluster's from then on.
#[test]
fn a_database_copied_to_a_replica_is_named_and_taken_in_later() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 2, &Options::default());
    let primary = cluster.primary();
    let other = cluster.others(primary)[0];
    let source = file_with_rows(dir.path(), 20);
    cp(&source, &cluster.nodes[other].path("copied.db"));
    std::fs::write(cluster.nodes[other].path("notes.txt"), "as ever").unwrap();
    let renamed = cluster.nodes[other].path("renamed.db");
    cp(&source, &cluster.nodes[other].path("renamed.tmp"));
    #[expect(clippy::disallowed_methods, reason = "what a user does in the mount")]
    std::fs::rename(cluster.nodes[other].path("renamed.tmp"), &renamed).unwrap();
    let named = "\"local\":[\"copied.db\",\"renamed.db\"]";
    wait_for("the copies to be named", || {
        status(&cluster.nodes[primary]).contains(named)
    });
    let log = cluster.nodes[other].log();
    assert!(log.contains("litefs import --name copied.db"), "{log}");
    cluster.nodes[other].stop();
    cluster.nodes[other].launch();
    wait_for("the copies to be named after a restart", || {
        status(&cluster.nodes[primary]).contains(named)
    });
    cluster.promote(other);
    for name in ["copied.db", "renamed.db"] {
        cluster.assert_same(name);
    }
    assert!(!status(&cluster.nodes[primary]).contains("copied.db\"]"));
    let notes = std::fs::read_to_string(cluster.nodes[other].path("notes.txt"));
    assert_eq!(notes.unwrap(), "as ever");
}

/// Copies come in while the role goes back and forth: each is on all nodes, or named.
#[test]
#[ignore = "nightly"]
fn a_handoff_loses_no_database_that_was_copied_into_the_mount() {
    let dir = litefs_testkit::fixture!();
    let cluster = Cluster::start(dir.path(), 2, &Options::default());
    let source = file_with_rows(dir.path(), 200);
    let (stop, copied) = (AtomicBool::new(false), AtomicUsize::new(0));
    let wanted = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        let (is_over, copied, wanted, node) = (&stop, &copied, &wanted, &cluster.nodes[0]);
        scope.spawn(move || {
            while !is_over.load(Ordering::Acquire) {
                let n = copied.load(Ordering::Acquire);
                if n >= wanted.load(Ordering::Acquire) {
                    std::thread::yield_now();
                    continue;
                }
                cp(&source, &node.path(&format!("{n}.db")));
                copied.store(n + 1, Ordering::Release);
            }
        });
        let stop = StopOnDrop(&stop);
        for round in 0..8 {
            // The first of them before the role goes, the others while it does.
            let before = wanted.fetch_add(10, Ordering::AcqRel);
            wait_for("copies", || copied.load(Ordering::Acquire) > before);
            cluster.promote(round % 2);
        }
        wait_for("copies", || copied.load(Ordering::Acquire) == 80);
        drop(stop);
    });
    let all = 0..copied.load(Ordering::Acquire);
    let missing = || -> Vec<String> {
        let names = all.clone().map(|n| format!("{n}.db"));
        names
            .filter(|n| cluster.nodes[1].pos(n).is_none())
            .collect()
    };
    cluster.promote(1);
    wait_for("each copy to be replicated or named", || {
        let said = status(&cluster.nodes[1]);
        missing()
            .iter()
            .all(|name| said.contains(&format!("\"{name}\"")))
    });
    cluster.promote(0);
    wait_for("all to be replicated", || missing().is_empty());
    for n in all.clone() {
        cluster.wait_until_level(&format!("{n}.db"));
    }
}

#[test]
fn a_new_database_has_its_log_before_sqlite_locks_it_and_its_opens_are_spaced_out() {
    let dir = litefs_testkit::fixture!();
    let node = Node::primary(dir.path(), "");
    let _first = node.open("a.db");
    assert!(node.meta("a.db").join("log").is_dir());
    let began = std::time::Instant::now();
    let _others = [(); 4].map(|()| node.open("a.db"));
    assert!(began.elapsed().as_millis() >= 30);
}
