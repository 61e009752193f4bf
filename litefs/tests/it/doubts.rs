//! Commits in doubt of which the log does not have the pages, that something keeps from the files, or whose database is removed.

use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use rusqlite::Connection;

use crate::cli_cluster::succeeds;
use crate::election::{count, create};
use crate::harness::{Cluster, Node, Options, PATIENCE, cannot_mount, wait_for};
use crate::hidden::Paused;
use crate::survivors::is_on_ext4;

/// Files that nobody can write, as on a disk that is full for good, until this is dropped.
pub(crate) struct Immutable(Vec<PathBuf>);

impl Immutable {
    pub(crate) fn new(nodes: &[&Node], what: &str) -> Immutable {
        let immutable = Immutable(nodes.iter().map(|node| node.data().join(what)).collect());
        immutable.set("+i");
        immutable
    }

    fn set(&self, flag: &str) {
        let mut chattr = Command::new("chattr");
        let done = chattr.args(["-R", flag]).args(&self.0).status();
        assert!(done.unwrap().success());
    }
}

impl Drop for Immutable {
    fn drop(&mut self) {
        self.set("-i");
    }
}

/// Three nodes with a database that is there; nothing where they cannot be made immutable.
fn cluster(dir: &std::path::Path, mode: &str) -> Option<Cluster> {
    if cannot_mount() || !is_on_ext4(dir) {
        return None;
    }
    let options = Options {
        keys: "durability: quorum\n".into(),
        ..Options::default()
    };
    let cluster = Cluster::start(dir, 3, &options);
    drop(create(&cluster.nodes[cluster.primary()], "old.db", mode));
    cluster.wait_until_level("old.db");
    Some(cluster)
}

pub(crate) fn others(cluster: &Cluster, primary: usize) -> Vec<&Node> {
    let others = cluster.others(primary).into_iter();
    others.map(|i| &cluster.nodes[i]).collect()
}

/// Waits until a database takes a row again, wherever the primary is. Who could not put a snapshot in place tries again after up to half
/// a minute.
fn wait_for_a_row(cluster: &Cluster, name: &str) {
    let deadline = Instant::now() + 3 * PATIENCE;
    let make =
        "CREATE TABLE IF NOT EXISTS t(id INTEGER PRIMARY KEY, v); INSERT INTO t(v) VALUES('after')";
    while let Err(error) =
        Connection::open(cluster.nodes[cluster.primary()].path(name)).and_then(|db| {
            db.busy_timeout(Duration::from_secs(1))?;
            db.execute_batch(make)
        })
    {
        assert!(Instant::now() < deadline, "no row comes in: {error}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
#[ignore = "nightly"]
fn a_commit_larger_than_the_log_holds_can_be_in_doubt() {
    large_commits_in_doubt(&[("old.db", "wal", 70_000_000, false)]);
}

/// The last commit has more frames than the log holds, and fewer pages.
#[test]
#[ignore = "nightly"]
fn every_kind_of_commit_larger_than_the_log_holds_can_be_in_doubt() {
    large_commits_in_doubt(&[
        ("new.db", "delete", 70_000_000, false),
        ("old.db", "delete", 70_000_000, false),
        ("new.db", "delete", 70_000_000, true),
        ("old.db", "wal", 66_900_000, false),
    ]);
}

/// In each case the other nodes cannot store the commit, or the primary is cut off from them.
fn large_commits_in_doubt(cases: &[(&str, &str, u32, bool)]) {
    for &(name, mode, len, is_cut_off) in cases {
        let dir = tempfile::tempdir().unwrap();
        let Some(cluster) = cluster(dir.path(), mode) else {
            return;
        };
        let primary = &cluster.nodes[cluster.primary()];
        let (immutable, paused) = match is_cut_off {
            true => (
                None,
                Some(Paused::new(&cluster, &cluster.others(cluster.primary()))),
            ),
            false => (
                Some(Immutable::new(&others(&cluster, cluster.primary()), "dbs")),
                None,
            ),
        };
        let db = primary.open(name);
        let reader = (mode == "wal").then(|| primary.open(name));
        let before = reader.as_ref().map(count);
        let made = db.execute_batch(&format!(
            "BEGIN; CREATE TABLE IF NOT EXISTS t(id INTEGER PRIMARY KEY, v);
             INSERT INTO t(v) VALUES(randomblob({len})); COMMIT"
        ));
        assert!(made.is_err(), "{name}: nobody else has it");
        assert_eq!(reader.as_ref().map(count), before);
        drop(db);
        wait_for("the doubt to be kept", || {
            let log = primary.log();
            log.contains("read-only until a quorum has it") || log.contains("no longer the primary")
        });
        drop((immutable, paused));
        wait_for_a_row(&cluster, name);
        cluster.assert_same(name);
    }
}

#[test]
fn a_commit_that_could_not_be_shown_is_shown_once_it_can_be() {
    let dir = tempfile::tempdir().unwrap();
    let Some(mut cluster) = cluster(dir.path(), "delete") else {
        return;
    };
    let primary = cluster.primary();
    let immutable = Immutable::new(&others(&cluster, primary), "files/old.db");
    let db = cluster.nodes[primary].open("old.db");
    let before = count(&db);
    db.execute_batch("INSERT INTO t(v) VALUES('acknowledged')")
        .unwrap();
    drop(db);
    cluster.nodes[primary].kill();
    let next = cluster.primary();
    assert_ne!(next, primary);
    wait_for("the new primary to keep it closed", || {
        cluster.nodes[next].log().contains("stays read-only")
    });
    drop(immutable);
    wait_for_a_row(&cluster, "old.db");
    assert_eq!(count(&cluster.nodes[next].open("old.db")), before + 2);
}

#[test]
fn a_database_removed_while_its_commit_is_in_doubt_can_be_made_again() {
    let dir = tempfile::tempdir().unwrap();
    let Some(cluster) = cluster(dir.path(), "delete") else {
        return;
    };
    let primary = &cluster.nodes[cluster.primary()];
    let immutable = Immutable::new(&others(&cluster, cluster.primary()), "dbs");
    let db = primary.open("old.db");
    let refused = db.execute_batch("INSERT INTO t(v) VALUES('in doubt')");
    // At once, as caches do. Who comes too late does it when it can be written.
    let removed = std::fs::remove_file(primary.path("old.db"));
    assert!(refused.is_err(), "nobody else has it");
    drop(db);
    drop(immutable);
    if let Err(error) = removed {
        eprintln!("not removed at once: {error}");
        wait_for("the removal", || {
            std::fs::remove_file(primary.path("old.db")).is_ok()
        });
    }
    wait_for_a_row(&cluster, "old.db");
    assert_eq!(count(&primary.open("old.db")), 1);
    cluster.assert_same("old.db");
}

#[test]
fn a_change_to_async_ends_the_wait_of_pending_commits_and_of_those_in_doubt() {
    let dir = tempfile::tempdir().unwrap();
    let Some(cluster) = cluster(dir.path(), "delete") else {
        return;
    };
    let primary = &cluster.nodes[cluster.primary()];
    let pending = create(primary, "pending.db", "delete");
    cluster.wait_until_level("pending.db");
    let _immutable = Immutable::new(&others(&cluster, cluster.primary()), "dbs");
    let insert = "INSERT INTO t(v) VALUES('on one node')";
    assert!(primary.open("old.db").execute_batch(insert).is_err());
    let writer = std::thread::spawn(move || pending.execute_batch(insert));
    wait_for("the commit to begin", || {
        primary.data().join("files/pending.db-journal").exists()
    });
    succeeds(primary, &["cluster", "durability", "async"]);
    writer.join().unwrap().unwrap();
    wait_for_a_row(&cluster, "old.db");
}
