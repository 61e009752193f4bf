//! With `durability: quorum` no node shows a commit before a majority has it (adr/0012).

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::election::{StopOnDrop, count, create, pause};
use crate::harness::{Cluster, Node, Options, wait_for};

fn quorum() -> Options {
    Options {
        keys: "durability: quorum\n".into(),
        ..Options::default()
    }
}

/// Stopped daemons, which go on when this is dropped.
pub(crate) struct Paused(Vec<i32>);

impl Paused {
    pub(crate) fn new(cluster: &Cluster, nodes: &[usize]) -> Paused {
        let nodes = nodes.iter().map(|i| &cluster.nodes[*i]);
        Paused(
            nodes
                .map(|node| {
                    pause(node);
                    i32::try_from(node.pid()).unwrap()
                })
                .collect(),
        )
    }
}

impl Drop for Paused {
    fn drop(&mut self) {
        for pid in &self.0 {
            // SAFETY: the children are of the cluster, which is dropped later.
            unsafe { libc::kill(*pid, libc::SIGCONT) };
        }
    }
}

/// Kills a node and starts it again, without a primary that it could follow.
fn start_again(node: &mut Node) {
    node.kill();
    node.spawn();
    wait_for("the mount", || node.log().contains("mounted mount="));
}

/// The primary and one replica are left of five: that replica has the commit, and nobody sees it. (litefs-jepsen, partition-half,
/// seed 5113.)
#[test]
#[ignore = "nightly"]
fn a_replica_that_is_alone_with_its_primary_shows_no_commit() {
    litefs_testkit::require_mount!();
    for mode in ["wal", "delete"] {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster = Cluster::start(dir.path(), 5, &quorum());
        let primary = cluster.primary();
        let db = create(&cluster.nodes[primary], "a.db", mode);
        db.execute("INSERT INTO t(v) VALUES('all')", []).unwrap();
        cluster.wait_until_level("a.db");
        let others = cluster.others(primary);
        let reader = cluster.nodes[others[0]].open("a.db");
        let idle = cluster.nodes[others[0]].pos("a.db");
        assert_eq!(count(&reader), 1);
        let log = cluster.nodes[others[0]].meta("a.db").join("log");
        let logged = || -> Vec<u8> {
            let files = std::fs::read_dir(&log).unwrap();
            let read = files.map(|file| std::fs::read(file.unwrap().path()).unwrap());
            read.flatten().collect()
        };
        let before = logged();
        let paused = Paused::new(&cluster, &others[1..]);
        let is_over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let is_over = &is_over;
            scope.spawn(move || {
                let _over = StopOnDrop(is_over);
                let refused = db.execute("INSERT INTO t(v) VALUES('two')", []);
                assert!(refused.is_err(), "{mode}: a commit that two of five have");
            });
            while !is_over.load(Ordering::Acquire) {
                assert_eq!(
                    count(&reader),
                    1,
                    "{mode}: two of five nodes have the second"
                );
            }
        });
        assert_ne!(
            logged(),
            before,
            "{mode}: the replica never had it, so nothing was shown"
        );
        assert_eq!(cluster.nodes[others[0]].pos("a.db"), idle);
        // Nor does it once it is started again, as long as nobody can say what became of it.
        drop(reader);
        start_again(&mut cluster.nodes[others[0]]);
        let reader = cluster.nodes[others[0]].open("a.db");
        assert_eq!(count(&reader), 1, "{mode}: after a start");
        drop(paused);
        wait_for("a primary that can be written", || {
            let db = cluster.nodes[cluster.primary()].open("a.db");
            db.busy_timeout(Duration::from_secs(1)).unwrap();
            db.execute("INSERT INTO t(v) VALUES('after')", []).is_ok()
        });
        cluster.assert_same("a.db");
        let rows = count(&reader);
        assert!((2..=3).contains(&rows), "{mode}: {rows} rows");
    }
}

/// Nothing follows it that would say that it took place.
#[test]
fn the_last_commit_becomes_visible_without_a_further_write() {
    let dir = litefs_testkit::fixture!();
    let cluster = Cluster::start(dir.path(), 3, &quorum());
    let primary = cluster.primary();
    let db = create(&cluster.nodes[primary], "a.db", "wal");
    cluster.wait_until_level("a.db");
    let readers = cluster.others(primary);
    let readers: Vec<_> = (readers.iter())
        .map(|i| cluster.nodes[*i].open("a.db"))
        .collect();
    for n in 1..=20 {
        db.execute("INSERT INTO t(v) VALUES(1)", []).unwrap();
        let begin = Instant::now();
        for reader in &readers {
            wait_for("the commit on a replica", || count(reader) == n);
        }
        // Far more than the few milliseconds that it takes, and less than a heartbeat or two.
        assert!(
            begin.elapsed() < Duration::from_millis(900),
            "{:?}",
            begin.elapsed()
        );
    }
}

/// The transaction that makes a database is in doubt: to everybody there is none yet, and later there is one or not.
#[test]
#[ignore = "nightly"]
fn the_first_commit_of_a_database_can_be_in_doubt() {
    litefs_testkit::require_mount!();
    for mode in ["delete", "wal"] {
        let dir = tempfile::tempdir().unwrap();
        let cluster = Cluster::start(dir.path(), 3, &quorum());
        let primary = cluster.primary();
        drop(create(&cluster.nodes[primary], "other.db", "wal"));
        cluster.wait_until_level("other.db");
        let paused = Paused::new(&cluster, &cluster.others(primary));
        let db = cluster.nodes[primary].open("a.db");
        let made = db.execute_batch(&format!(
            "PRAGMA journal_mode={mode}; CREATE TABLE t(id INTEGER PRIMARY KEY, v)"
        ));
        assert!(made.is_err(), "{mode}: nobody else has it");
        wait_for("the doubt to be kept", || {
            let log = cluster.nodes[primary].log();
            log.contains("read-only until a quorum has it") || log.contains("no longer the primary")
        });
        drop(paused);
        wait_for("a primary that can be written", || {
            let db = cluster.nodes[cluster.primary()].open("a.db");
            db.busy_timeout(Duration::from_secs(1)).unwrap();
            let make = "CREATE TABLE IF NOT EXISTS t(id INTEGER PRIMARY KEY, v);
                        INSERT INTO t(v) VALUES('after')";
            db.execute_batch(make).is_ok()
        });
        drop(db);
        cluster.assert_same("a.db");
    }
}

/// jepsen, `large+schema+vacuum`, `power-disk-primary`, seed 13069: the others needed longer than the node waited for them.
#[test]
#[ignore = "nightly"]
fn a_node_shows_no_older_state_after_a_power_cut_while_it_waits_for_its_peers() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 3, &quorum());
    let primary = cluster.primary();
    let db = create(&cluster.nodes[primary], "a.db", "wal");
    let insert = || db.execute("INSERT INTO t(v) VALUES(1)", []).unwrap();
    insert();
    cluster.wait_until_level("a.db");
    let first = cluster.others(primary)[0];
    let file = cluster.nodes[first].data().join("files/a.db");
    let synced = std::fs::read(&file).unwrap();
    insert();
    wait_for("a replica to show both rows", || {
        count(&cluster.nodes[first].open("a.db")) == 2
    });
    drop(db);
    for node in &mut cluster.nodes {
        node.kill();
    }
    // The power takes what was not synced.
    std::fs::remove_file(cluster.nodes[first].data().join("session")).unwrap();
    for companion in ["a.db-wal", "a.db-shm"] {
        let _ = std::fs::remove_file(file.with_file_name(companion));
    }
    std::fs::write(&file, synced).unwrap();
    start_again(&mut cluster.nodes[first]);
    let path = cluster.nodes[first].path("a.db");
    let reader = std::thread::spawn(move || count(&rusqlite::Connection::open(path).unwrap()));
    // How long the others need.
    std::thread::sleep(Duration::from_secs(7));
    assert!(!reader.is_finished(), "it shows less than it did");
    for other in cluster.others(first) {
        cluster.nodes[other].spawn();
    }
    assert_eq!(reader.join().unwrap(), 2);
    cluster.assert_same("a.db");
}
