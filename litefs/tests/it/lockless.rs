//! Programs without POSIX locks whose node stops being the primary.

use std::path::Path;

use rusqlite::{Connection, OpenFlags};

use crate::fences::{insert, rows};
use crate::harness::{Cluster, Options, wait_for};
use crate::old_kernels::BOTH_PATHS;

fn start(dir: &Path, fuse_keys: &str) -> Cluster {
    let options = Options {
        fuse_keys: fuse_keys.into(),
        ..Options::default()
    };
    Cluster::start(dir, 3, &options)
}

fn create(cluster: &Cluster, name: &str, mode: &str, sync: &str) -> Connection {
    let node = &cluster.nodes[cluster.primary()];
    let schema = "CREATE TABLE t(v); INSERT INTO t VALUES('before')";
    node.open(name).execute_batch(schema).unwrap();
    cluster.wait_until_level(name);
    let db =
        Connection::open_with_flags_and_vfs(node.path(name), OpenFlags::default(), c"unix-none");
    let db = db.unwrap();
    db.execute_batch(&format!(
        "PRAGMA journal_mode={mode}; PRAGMA synchronous={sync}"
    ))
    .unwrap();
    db
}

#[test]
fn a_commit_without_locks_or_journal_after_a_handoff_fails_or_is_kept_and_undone() {
    litefs_testkit::require_mount!();
    for keys in BOTH_PATHS {
        let dir = tempfile::tempdir().unwrap();
        let cluster = start(dir.path(), keys);
        for (mode, sync) in [("memory", "full"), ("off", "full"), ("memory", "off")] {
            let name = format!("{mode}-{sync}.db");
            let old = cluster.primary();
            let node = &cluster.nodes[old];
            let db = create(&cluster, &name, mode, sync);
            db.execute_batch("BEGIN; INSERT INTO t VALUES('late')")
                .unwrap();
            cluster.promote(cluster.others(old)[0]);
            let is_acknowledged = db.execute_batch("COMMIT").is_ok();
            assert!(
                !is_acknowledged || (sync, keys) == ("off", ""),
                "{name}{keys}"
            );
            drop(db);
            wait_for("the replica to show the primary's rows", || {
                rows(&node.open(&name)) == ["before"]
            });
            if is_acknowledged {
                let kept = std::fs::read_dir(node.meta(&name).join("quarantine")).unwrap();
                let copy = kept.map(|entry| entry.unwrap().path()).min().unwrap();
                assert_eq!(rows(&Connection::open(copy).unwrap()), ["before", "late"]);
            }
            cluster.promote(old);
            insert(&node.open(&name), "after").unwrap();
            cluster.assert_same(&name);
        }
    }
}

#[test]
fn a_handoff_under_a_busy_writer_without_locks_keeps_exactly_its_acknowledged_rows() {
    litefs_testkit::require_mount!();
    for keys in BOTH_PATHS {
        let dir = tempfile::tempdir().unwrap();
        let cluster = start(dir.path(), keys);
        for mode in ["delete", "truncate", "persist"] {
            let name = format!("{mode}.db");
            let old = cluster.primary();
            let db = create(&cluster, &name, mode, "off");
            let writer = std::thread::spawn(move || {
                // A handoff needs a moment between two transactions.
                let pause = |_: &usize| std::thread::sleep(std::time::Duration::from_micros(300));
                std::iter::from_fn(|| insert(&db, "row").ok())
                    .inspect(pause)
                    .count()
            });
            cluster.promote(cluster.others(old)[0]);
            let acknowledged = writer.join().unwrap();
            cluster.assert_same(&name);
            let found = rows(&cluster.nodes[old].open(&name));
            assert_eq!(found.len(), 1 + acknowledged, "{name}{keys}");
        }
    }
}

#[test]
fn a_transaction_without_locks_that_read_on_a_replica_writes_no_outdated_pages() {
    litefs_testkit::require_mount!();
    for keys in BOTH_PATHS {
        let dir = tempfile::tempdir().unwrap();
        let cluster = start(dir.path(), keys);
        let old = cluster.primary();
        let next = cluster.others(old)[0];
        let writer = create(&cluster, "a.db", "delete", "full");
        let open = || {
            let path = cluster.nodes[next].path("a.db");
            Connection::open_with_flags_and_vfs(path, OpenFlags::default(), c"unix-none").unwrap()
        };
        let (outrun, locking) = (open(), cluster.nodes[next].open("a.db"));
        outrun.execute_batch("BEGIN").unwrap();
        assert_eq!(rows(&outrun), ["before"]);
        insert(&writer, "unseen").unwrap();
        drop(writer);
        cluster.wait_until_level("a.db");
        cluster.promote(next);
        insert(&outrun, "outdated").unwrap_err();
        insert(&locking, "with locks").unwrap();
        drop((outrun, locking));
        // The kernel tells of a close in the background.
        wait_for("a new connection to write", || {
            insert(&open(), "reopened").is_ok()
        });
        cluster.assert_same("a.db");
        assert_eq!(
            rows(&open()),
            ["before", "unseen", "with locks", "reopened"]
        );
    }
}
