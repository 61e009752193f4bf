//! A database in a rollback mode is one file on a replica too, until readers need a WAL (adr/0002).

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rusqlite::{Connection, OpenFlags};

use crate::election::{StopOnDrop, create};
use crate::harness::{Cluster, Node, Options, assert_same, wait_for};
use crate::loans::{count, insert};
use crate::old_kernels::BOTH_PATHS;

const FILL: &str = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 100) \
                    INSERT INTO t(v) SELECT zeroblob(2000) FROM n";
/// Changes every page. Each row has the same length afterwards.
const GROW: &str = "UPDATE t SET v = zeroblob(length(v) + 1)";

struct Pair {
    writer: Connection,
    replica: Node,
    primary: Node,
}

impl Pair {
    fn start(dir: &Path, fuse_keys: &str) -> Pair {
        let primary = Node::primary(dir, "");
        let replica = Node::replica(dir, "replica", &primary, fuse_keys);
        let writer = create(&primary, "a.db", "delete");
        let pair = Pair {
            writer,
            replica,
            primary,
        };
        pair.commit(FILL);
        pair
    }

    fn commit(&self, sql: &str) {
        self.writer.execute_batch(sql).unwrap();
        wait_for("the commit", || self.is_caught_up());
    }

    fn is_caught_up(&self) -> bool {
        self.replica.pos("a.db") == self.primary.pos("a.db")
    }

    fn has_wal(&self) -> bool {
        self.replica.path("a.db-wal").exists()
    }
}

fn set_mode(db: &Connection, mode: &str) -> String {
    db.query_row(&format!("PRAGMA journal_mode={mode}"), [], |r| r.get(0))
        .unwrap()
}

/// Returns the length that all rows have. Fails if they are of different commits.
fn row_len(db: &Connection) -> i64 {
    let sql = "SELECT min(length(v)), max(length(v)) FROM t";
    let (min, max): (i64, i64) = db.query_row(sql, [], |r| r.try_into()).unwrap();
    assert_eq!(min, max, "rows of two commits");
    min
}

/// Begins a transaction that has read no row yet.
fn begin_reading(node: &Node) -> Connection {
    let db = node.open("a.db");
    db.execute_batch("BEGIN").unwrap();
    db.query_row("SELECT count(*) FROM sqlite_schema", [], |_| Ok(()))
        .unwrap();
    db
}

/// Reads the backing file. Closing it in the mount would release this process's locks.
fn file_bytes(node: &Node) -> Vec<u8> {
    fs::read(node.data().join("files/a.db")).unwrap()
}

#[test]
fn every_rollback_mode_and_vfs_reads_each_commit_from_the_file() {
    for keys in BOTH_PATHS {
        let dir = litefs_testkit::fixture!();
        let pair = Pair::start(dir.path(), keys);
        let open = |vfs| {
            Connection::open_with_flags_and_vfs(
                pair.replica.path("a.db"),
                OpenFlags::default(),
                vfs,
            )
            .unwrap()
        };
        let readers = [c"unix", c"unix-none", c"unix-dotfile"].map(open);
        readers[0]
            .execute_batch("PRAGMA mmap_size=10000000")
            .unwrap();
        for mode in ["delete", "truncate", "persist", "memory", "off"] {
            pair.commit(GROW);
            if mode == "persist" {
                pair.commit("PRAGMA page_size=8192; VACUUM");
            }
            assert_eq!(set_mode(&pair.replica.open("a.db"), mode), mode);
            for reader in &readers {
                assert_eq!(row_len(reader), row_len(&pair.writer), "{mode}{keys}");
            }
            assert!(file_bytes(&pair.replica) == file_bytes(&pair.primary));
        }
        assert!(!pair.has_wal());
    }
}

#[test]
#[ignore = "nightly"]
fn readers_without_a_busy_timeout_see_whole_commits_and_no_error() {
    for keys in BOTH_PATHS {
        let dir = litefs_testkit::fixture!();
        let pair = Pair::start(dir.path(), keys);
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let _stop = StopOnDrop(&is_done);
            for _ in 0..2 {
                scope.spawn(|| {
                    let db = pair.replica.open("a.db");
                    db.busy_timeout(Duration::ZERO).unwrap();
                    let mut last = 0;
                    while !is_done.load(Ordering::Relaxed) {
                        let len = row_len(&db);
                        assert!(len >= last, "{len} after {last}");
                        last = len;
                        // The pace of requests. Without a pause the readers would get a WAL.
                        std::thread::sleep(Duration::from_micros(200));
                    }
                });
            }
            (0..100).for_each(|_| pair.commit(GROW));
        });
        assert_same(&pair.primary, &pair.replica, "a.db");
    }
}

#[test]
#[ignore = "nightly"]
fn a_long_reader_keeps_its_state_while_others_see_new_commits() {
    for keys in BOTH_PATHS {
        let dir = litefs_testkit::fixture!();
        let pair = Pair::start(dir.path(), keys);
        let (long, other) = (begin_reading(&pair.replica), pair.replica.open("a.db"));
        // More frames than start a checkpoint.
        for len in 2001..=2030 {
            pair.commit(GROW);
            assert_eq!(row_len(&other), len);
        }
        assert_eq!(row_len(&long), 2000);
        long.execute_batch("COMMIT").unwrap();
        assert_eq!(row_len(&long), 2030);
        wait_for("a checkpoint", || {
            file_bytes(&pair.replica) == file_bytes(&pair.primary)
        });
        drop((long, other));
        wait_for("an open without the WAL", || {
            let _db = pair.replica.open("a.db");
            !pair.has_wal()
        });
        assert_eq!(set_mode(&pair.replica.open("a.db"), "delete"), "delete");
    }
}

#[test]
fn a_long_reader_keeps_its_state_through_checkpoints_of_a_new_primary() {
    let dir = litefs_testkit::fixture!();
    let cluster = Cluster::start(dir.path(), 3, &Options::default());
    let (old, new) = (cluster.primary(), cluster.others(cluster.primary())[0]);
    let writer = create(&cluster.nodes[old], "a.db", "delete");
    writer.execute_batch(FILL).unwrap();
    cluster.wait_until_level("a.db");
    let long = begin_reading(&cluster.nodes[new]);
    writer.execute_batch(GROW).unwrap();
    cluster.promote(new);
    let writer = cluster.nodes[new].open("a.db");
    writer.execute_batch(GROW).unwrap();
    writer
        .query_row("PRAGMA wal_checkpoint", [], |_| Ok(()))
        .unwrap();
    assert_eq!(row_len(&long), 2000);
    insert(&long, "based on an old state").unwrap_err();
    cluster.promote(old);
    long.execute_batch("ROLLBACK").unwrap();
    assert_eq!(row_len(&long), 2002);
    cluster.assert_same("a.db");
}

#[test]
#[ignore = "nightly"]
fn removing_the_companions_on_a_new_primary_undoes_no_commit() {
    for keys in BOTH_PATHS {
        let dir = litefs_testkit::fixture!();
        let options = Options {
            fuse_keys: format!("{keys}, replica-wal: always"),
            ..Options::default()
        };
        let cluster = Cluster::start(dir.path(), 2, &options);
        let (old, new) = (cluster.primary(), cluster.others(cluster.primary())[0]);
        insert(&create(&cluster.nodes[old], "a.db", "delete"), "first").unwrap();
        cluster.wait_until_level("a.db");
        let db = cluster.nodes[new].open("a.db");
        assert_eq!(count(&db), 1);
        cluster.promote(new);
        insert(&db, "in the WAL").unwrap();
        for companion in ["a.db-wal", "a.db-shm"] {
            fs::remove_file(cluster.nodes[new].path(companion)).unwrap();
        }
        insert(&db, "after the removal").unwrap();
        cluster.assert_same("a.db");
        assert_eq!(count(&cluster.nodes[old].open("a.db")), 3);
        drop(db);
        assert!(!cluster.nodes[new].path("a.db-wal").exists());
    }
}

#[test]
fn with_replica_wal_avoid_replication_waits_for_a_long_reader() {
    let dir = litefs_testkit::fixture!();
    let pair = Pair::start(dir.path(), ", replica-wal: avoid");
    let long = begin_reading(&pair.replica);
    pair.writer.execute_batch(GROW).unwrap();
    wait_for("the log to name the cause", || {
        pair.replica.log().contains("SHARED lock")
    });
    assert!(!pair.is_caught_up());
    assert_eq!(row_len(&long), 2000);
    long.execute_batch("COMMIT").unwrap();
    pair.commit(GROW);
    assert_eq!(row_len(&long), 2002);
    assert!(!pair.has_wal());
}

#[test]
fn with_replica_wal_always_the_first_open_makes_a_wal() {
    let dir = litefs_testkit::fixture!();
    let pair = Pair::start(dir.path(), ", replica-wal: always");
    let db = pair.replica.open("a.db");
    assert!(pair.has_wal());
    assert_eq!(set_mode(&db, "wal"), "wal");
}

#[test]
fn a_reader_that_has_the_file_as_a_mount_of_its_own_sees_each_commit_whole() {
    struct Bound(std::path::PathBuf);
    impl Drop for Bound {
        fn drop(&mut self) {
            let _ = rustix::mount::unmount(&self.0, rustix::mount::UnmountFlags::DETACH);
        }
    }
    for keys in BOTH_PATHS {
        let dir = litefs_testkit::fixture!();
        let pair = Pair::start(dir.path(), keys);
        let bound = Bound(dir.path().join("bound.db"));
        fs::write(&bound.0, "").unwrap();
        if rustix::mount::mount_bind(pair.replica.path("a.db"), &bound.0).is_err() {
            litefs_testkit::skip!("needs bind mounts");
        }
        let is_done = AtomicBool::new(false);
        let open = || {
            let db = Connection::open(&bound.0).unwrap();
            db.busy_timeout(Duration::from_secs(30)).unwrap();
            db
        };
        std::thread::scope(|scope| {
            let _stop = StopOnDrop(&is_done);
            scope.spawn(|| {
                let db = open();
                while !is_done.load(Ordering::Relaxed) {
                    db.execute_batch("PRAGMA shrink_memory").unwrap();
                    row_len(&db);
                    std::thread::sleep(Duration::from_micros(200));
                }
            });
            (0..50).for_each(|_| pair.commit(GROW));
        });
        // It would never find a WAL, so replication waits for its long transaction.
        let long = open();
        long.execute_batch("BEGIN").unwrap();
        assert_eq!(row_len(&long), 2050);
        pair.writer.execute_batch(GROW).unwrap();
        wait_for("the wait", || pair.replica.log().contains("SHARED lock"));
        long.execute_batch("COMMIT").unwrap();
        wait_for("the commit", || row_len(&long) == 2051);
        assert!(!pair.has_wal());
    }
}

#[test]
fn an_open_connection_sees_commits_that_leave_the_change_counter_alone() {
    for change in ["PRAGMA locking_mode=EXCLUSIVE", "PRAGMA journal_mode=WAL"] {
        let dir = litefs_testkit::fixture!();
        let pair = Pair::start(dir.path(), "");
        let reader = pair.replica.open("a.db");
        pair.writer.execute_batch(change).unwrap();
        for len in 2001..=2003 {
            pair.commit(GROW);
            wait_for(change, || row_len(&reader) == len);
        }
    }
}

#[test]
#[ignore = "nightly"]
fn a_new_primary_keeps_the_journal_mode_and_page_size_that_programs_set() {
    for keys in BOTH_PATHS {
        let dir = litefs_testkit::fixture!();
        let options = Options {
            fuse_keys: keys.into(),
            ..Options::default()
        };
        let cluster = Cluster::start(dir.path(), 3, &options);
        let (old, new) = (cluster.primary(), cluster.others(cluster.primary())[0]);
        let on_old = create(&cluster.nodes[old], "a.db", "delete");
        cluster.wait_until_level("a.db");
        let pooled = cluster.nodes[new].open("a.db");
        assert_eq!(count(&pooled), 0);
        cluster.promote(new);
        assert_eq!(set_mode(&on_old, "delete"), "delete");
        let db = cluster.nodes[new].open("a.db");
        assert_eq!(set_mode(&db, "delete"), "delete");
        db.execute_batch("PRAGMA page_size=8192; VACUUM").unwrap();
        cluster.wait_until_level("a.db");
        assert_eq!(set_mode(&db, "wal"), "wal");
        insert(&pooled, "row").unwrap();
        cluster.wait_until_level("a.db");
        assert_eq!(count(&on_old), 1);
        // Page size, write version and read version (section 1.3 of SQLite's file format).
        assert_eq!(file_bytes(&cluster.nodes[new])[16..20], [0x20, 0, 2, 2]);
    }
}

#[test]
#[ignore = "nightly"]
fn an_idle_connection_finds_the_wal_whatever_other_connections_do_on_a_new_primary() {
    for (keys, checkpoint) in BOTH_PATHS.into_iter().zip(["TRUNCATE", "PASSIVE"]) {
        let dir = litefs_testkit::fixture!();
        let options = Options {
            fuse_keys: keys.into(),
            ..Options::default()
        };
        let cluster = Cluster::start(dir.path(), 3, &options);
        let (old, new) = (cluster.primary(), cluster.others(cluster.primary())[0]);
        let writer = create(&cluster.nodes[old], "a.db", "delete");
        cluster.wait_until_level("a.db");
        writer
            .execute_batch("PRAGMA locking_mode=EXCLUSIVE")
            .unwrap();
        insert(&writer, "raises the change counter").unwrap();
        let idle = cluster.nodes[new].open("a.db");
        wait_for("the first row", || count(&idle) == 1);
        insert(&writer, "leaves it alone").unwrap();
        drop(writer);
        cluster.promote(new);
        let other = cluster.nodes[new].open("a.db");
        insert(&other, "in the WAL").unwrap();
        other
            .query_row(&format!("PRAGMA wal_checkpoint({checkpoint})"), [], |_| {
                Ok(())
            })
            .unwrap();
        drop(other);
        insert(&idle, "last").unwrap();
        assert_eq!(count(&idle), 4, "{checkpoint}");
        cluster.assert_same("a.db");
    }
}

#[test]
fn a_connection_to_a_removed_database_does_not_read_the_wal_of_the_next_one() {
    for keys in BOTH_PATHS {
        let dir = litefs_testkit::fixture!();
        let pair = Pair::start(dir.path(), keys);
        let old = pair.replica.open("a.db");
        assert_eq!(count(&old), 100);
        fs::remove_file(pair.primary.path("a.db")).unwrap();
        wait_for("the removal", || pair.replica.pos("a.db").is_none());
        let writer = create(&pair.primary, "a.db", "wal");
        assert_same(&pair.primary, &pair.replica, "a.db");
        let new = pair.replica.open("a.db");
        insert(&writer, "row").unwrap();
        wait_for("the row", || count(&new) == 1);
        let error = old
            .query_row("SELECT * FROM t", [], |_| Ok(()))
            .unwrap_err();
        assert_eq!(
            error.sqlite_error_code(),
            Some(rusqlite::ErrorCode::SystemIoFailure)
        );
    }
}
