//! Commits in a WAL that are larger than what the log holds, where commits wait for a majority: others get them as a snapshot.

use std::process::Command;
use std::time::{Duration, Instant};

use rusqlite::Connection;

use crate::doubts::{Immutable, others};
use crate::election::create;
use crate::harness::{Cluster, Node, Options, assert_same, wait_for};
use crate::held_commits::recover;
use crate::loans::{count, insert, patient};
use crate::power::Image;
use crate::survivors::is_on_ext4;

const LARGE: &str = "INSERT INTO t(v) VALUES(randomblob(70000000))";

/// Three nodes, with one row in `a.db` on all of them, and its writer.
fn start(
    dir: &std::path::Path,
    mode: &str,
    crash_at: Option<&str>,
) -> (Cluster, usize, Connection) {
    let env = crash_at.map(|step| ("LITEFS_CRASH_AT".into(), format!("{step}:1")));
    let options = patient(Options {
        keys: "durability: quorum\n".into(),
        env: env.into_iter().collect(),
        ..Options::default()
    });
    let cluster = Cluster::start(dir, 3, &options);
    let primary = cluster.primary();
    let db = create(&cluster.nodes[primary], "a.db", mode);
    insert(&db, "first").unwrap();
    cluster.wait_until_level("a.db");
    (cluster, primary, db)
}

fn larges(db: &Connection) -> i64 {
    let sql = "SELECT count(*) FROM t WHERE length(v)=70000000";
    db.query_row(sql, [], |row| row.get(0)).unwrap()
}

#[test]
#[ignore = "nightly"]
fn a_large_commit_that_returned_outlives_its_primary() {
    litefs_testkit::require_mount!();
    // In the last one, SQLite writes a page in the WAL again, and then the checksums of all that follow.
    let again = format!("BEGIN; {LARGE}; UPDATE t SET v='again' WHERE id=1; COMMIT");
    for sql in [LARGE, "VACUUM", &again] {
        let dir = tempfile::tempdir().unwrap();
        let (mut cluster, primary, db) = start(dir.path(), "wal", None);
        if sql == "VACUUM" {
            for _ in 0..8 {
                insert(&db, &"x".repeat(10_000_000)).unwrap();
            }
            db.execute("DELETE FROM t WHERE id=2", []).unwrap();
        }
        let rows = count(&db) + i64::from(sql != "VACUUM");
        let readers: Vec<Connection> = (cluster.others(primary).iter())
            .map(|i| cluster.nodes[*i].open("a.db"))
            .collect();
        db.execute_batch(sql).unwrap();
        cluster.nodes[primary].kill();
        drop(db);
        let next = cluster.primary();
        assert_eq!(count(&cluster.nodes[next].open("a.db")), rows, "{sql}");
        for reader in readers {
            wait_for("readers to see it", || count(&reader) == rows);
        }
        assert_eq!(recover(&mut cluster), rows + 1, "{sql}");
    }
}

/// The wal-index never shows its commit.
#[test]
#[ignore = "nightly"]
fn a_writer_killed_during_a_large_pending_commit_leaves_the_database_writable() {
    let Some(shell) = crate::find_program("sqlite3", "SQLITE3") else {
        return;
    };
    litefs_testkit::require_mount!();
    for is_watched in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let (mut cluster, primary, db) = start(dir.path(), "wal", None);
        let other = is_watched.then_some(db);
        let before = cluster.nodes[primary].pos("a.db");
        let mut program = Command::new(&shell)
            .arg(cluster.nodes[primary].path("a.db"))
            .arg(LARGE)
            .spawn()
            .unwrap();
        let wal = cluster.nodes[primary].data().join("files/a.db-wal");
        wait_for("most of it to be written", || {
            wal.metadata().is_ok_and(|m| m.len() > 60_000_000)
        });
        for follower in cluster.others(primary) {
            cluster.nodes[follower].suspend();
        }
        wait_for("its commit to wait", || {
            cluster.nodes[primary].pos("a.db") != before || program.try_wait().unwrap().is_some()
        });
        program.kill().unwrap();
        for follower in cluster.others(primary) {
            cluster.nodes[follower].resume();
        }
        program.wait().unwrap();
        if let Some(other) = &other {
            assert!((1..=2).contains(&count(other)));
        }
        let rows = recover(&mut cluster);
        let larges = larges(&cluster.nodes[0].open("a.db"));
        assert_eq!(rows, 2 + larges);
    }
}

/// When the log begins anew and the files are as before; when the commit is in the WAL, and nobody was told; when it is taken back.
#[test]
#[ignore = "nightly"]
fn a_large_commit_stays_atomic_when_its_daemon_dies() {
    let dir = litefs_testkit::fixture!();
    if !is_on_ext4(dir.path()) {
        return;
    }
    for step in ["large:logged", "large:written", "large:taken_back"] {
        let dir = tempfile::tempdir().unwrap();
        let (mut cluster, primary, db) = start(dir.path(), "wal", Some(step));
        let is_refused = step == "large:taken_back";
        let refusing = is_refused.then(|| Immutable::new(&others(&cluster, primary), "dbs"));
        db.execute(LARGE, []).unwrap_err();
        wait_for("the daemon to die", || cluster.nodes[primary].has_ended());
        drop((db, refusing));
        cluster.nodes[primary].options.env.clear();
        let rows = recover(&mut cluster);
        let larges = larges(&cluster.nodes[primary].open("a.db"));
        assert_eq!(rows, 2 + larges, "{step}");
    }
}

/// Its journal undoes the commit with which the log begins.
#[test]
#[ignore = "nightly"]
fn a_node_killed_during_a_large_journal_commit_keeps_earlier_commits() {
    let dir = litefs_testkit::fixture!();
    if !is_on_ext4(dir.path()) {
        return;
    }
    let (mut cluster, primary, db) = start(dir.path(), "truncate", None);
    let before = cluster.nodes[primary].pos("a.db");
    let refusing = Immutable::new(&others(&cluster, primary), "dbs");
    let writer = std::thread::spawn(move || db.execute(LARGE, []).unwrap_err());
    wait_for("its commit to wait", || {
        cluster.nodes[primary].pos("a.db") != before
    });
    cluster.nodes[primary].kill();
    writer.join().unwrap();
    drop(refusing);
    assert_eq!(recover(&mut cluster), 2);
}

/// Returns how many bytes a process has read, from files and from the kernel's FUSE requests.
fn bytes_read(pid: u32) -> u64 {
    let io = std::fs::read_to_string(format!("/proc/{pid}/io")).unwrap();
    let rchar = io.lines().find_map(|line| line.strip_prefix("rchar: "));
    rchar.unwrap().parse().unwrap()
}

/// There is no wal-index that says where the last commit is.
#[test]
fn a_transaction_under_an_exclusive_lock_is_not_read_again_at_each_write() {
    const LEN: u64 = 20_000_000;
    let dir = litefs_testkit::fixture!();
    let (cluster, primary, db) = start(dir.path(), "wal", None);
    drop(db);
    let node = &cluster.nodes[primary];
    let db = node.open("b.db");
    db.pragma_update(None, "locking_mode", "exclusive").unwrap();
    db.pragma_update(None, "journal_mode", "wal").unwrap();
    db.execute_batch("CREATE TABLE t(id INTEGER PRIMARY KEY, v); BEGIN")
        .unwrap();
    let before = bytes_read(node.pid());
    db.execute(&format!("INSERT INTO t(v) VALUES(randomblob({LEN}))"), [])
        .unwrap();
    let read = bytes_read(node.pid()) - before;
    // The requests bring the pages once. On a slow machine two checks read them, twice each.
    assert!((LEN / 2..6 * LEN).contains(&read), "{read} bytes were read");
    db.execute_batch("COMMIT").unwrap();
    drop(db);
    cluster.assert_same("b.db");
}

/// Returns the processor time of a process, in clock ticks (fields 14 and 15 in proc_pid_stat(5)).
fn ticks_computed(pid: u32) -> u64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    let fields = stat.rsplit_once(") ").unwrap().1.split(' ');
    let times = fields.skip(14 - 3).take(2);
    times.map(|ticks| ticks.parse::<u64>().unwrap()).sum()
}

/// Commits do not wait here, so only the watcher can find the commit.
#[test]
fn a_long_transaction_under_an_exclusive_lock_does_not_keep_the_daemon_busy() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary(dir.path(), "");
    let replica = Node::replica(dir.path(), "replica", &primary, "");
    let db = primary.open("a.db");
    db.execute_batch(
        "PRAGMA locking_mode=exclusive; PRAGMA journal_mode=wal; PRAGMA cache_size=10;
         CREATE TABLE t(id INTEGER PRIMARY KEY, v); BEGIN;
         INSERT INTO t(v) VALUES(randomblob(20000000))",
    )
    .unwrap();
    let (begin, before) = (Instant::now(), ticks_computed(primary.pid()));
    while begin.elapsed() < Duration::from_secs(3) {
        db.execute("INSERT INTO t(v) VALUES(randomblob(8000))", [])
            .unwrap();
        std::thread::sleep(Duration::from_millis(5)); // the pace of the program
    }
    // A tick is 10 ms. Checks without a rest would take all 300.
    let ticks = ticks_computed(primary.pid()) - before;
    assert!(ticks < 150, "{ticks} ticks");
    db.execute_batch("COMMIT").unwrap();
    drop(db);
    assert_same(&primary, &replica, "a.db");
}

/// Its wal-index is in its own memory: no other program ever sees the commit there.
#[test]
#[ignore = "nightly"]
fn a_large_commit_under_an_exclusive_lock_is_kept() {
    let dir = litefs_testkit::fixture!();
    let (cluster, primary, _) = start(dir.path(), "wal", None);
    let node = &cluster.nodes[primary];
    let db = node.open("b.db");
    db.execute_batch("CREATE TABLE t(id INTEGER PRIMARY KEY, v)")
        .unwrap();
    db.query_row("PRAGMA journal_mode=wal", [], |_| Ok(()))
        .unwrap();
    drop(db);
    let db = node.open("b.db");
    db.pragma_update(None, "locking_mode", "exclusive").unwrap();
    db.execute(LARGE, []).unwrap();
    drop(db);
    let db = node.open("b.db");
    for _ in 0..3 {
        insert(&db, "next").unwrap();
    }
    assert_eq!((count(&db), larges(&db)), (4, 1));
    drop(db);
    cluster.assert_same("b.db");
}

/// The log lets go of what came before, which no program has synced.
#[test]
fn a_power_cut_at_a_large_commit_takes_nothing_that_was_acknowledged() {
    let dir = litefs_testkit::fixture!();
    let Some(image) = Image::new(dir.path(), "disk", 512) else {
        return;
    };
    let options = Options {
        keys: "durability: quorum\n".into(),
        data: Some(image.at.join("data")),
        env: vec![("LITEFS_CRASH_AT".into(), "large:logged:1".into())],
        ..Options::default()
    };
    let mut cluster = Cluster::start(dir.path(), 1, &options);
    let node = &mut cluster.nodes[0];
    let db = create(node, "a.db", "wal");
    db.pragma_update(None, "synchronous", "normal").unwrap();
    for _ in 0..30 {
        insert(&db, "acknowledged").unwrap();
    }
    db.execute(LARGE, []).unwrap_err();
    wait_for("the daemon to die", || node.has_ended());
    drop(db);
    image.cut();
    node.kill();
    litefs_fuse::clean_stale_mount(&node.dir.join("mnt")).unwrap();
    image.come_back();
    node.options.env.clear();
    node.launch();
    assert_eq!(count(&node.open("a.db")), 30, "{}", node.log());
}
