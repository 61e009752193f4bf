//! Nodes and programs killed at every labelled step.
//!
//! A node lives one life per step: it is launched with the step named but not yet armed, what the life before left
//! behind is checked, then the step is armed and the writers run until the daemon dies of it. `litefs::steps()` is the
//! list; a step that no life reaches must be in a list with the reason.

mod every_step;
mod moments;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rusqlite::{Connection, OpenFlags};

use crate::harness::{Node, Options, PATIENCE, assert_same, wait_for};

/// One database each, by name, and how it is written.
/// How often a step is tried that was reached once.
const LIVES_FOR_A_STEP: u32 = 4;

const DATABASES: [(&str, &str); 4] = [
    (
        "wal.db",
        "PRAGMA journal_mode=wal; PRAGMA synchronous=normal",
    ),
    (
        "full.db",
        "PRAGMA journal_mode=wal; PRAGMA synchronous=full",
    ),
    (
        "delete.db",
        "PRAGMA journal_mode=delete; PRAGMA synchronous=full",
    ),
    (
        "memory.db",
        "PRAGMA journal_mode=memory; PRAGMA synchronous=normal",
    ),
];

/// Steps that only a database of a new name reaches while a node is at work.
const MAKES_NEW: [&str; 4] = ["files:create", "store.make", "log.open", "checksums.load"];

/// Steps that the start after a crash reaches, and in which a second crash there matters.
const RECOVERY: [&str; 8] = [
    "capture.",
    "checksums.load",
    "commit:",
    "data_dir",
    "log.append",
    "log.open",
    "log.read",
    "recover.",
];

/// Rows that a state has at most.
const ROWS: i64 = 40;

/// How long a step may take to be reached that was reached before.
const LIFE: Duration = Duration::from_secs(5);

/// What a database holds follows from one number, so that any state can be told from none.
fn blob(n: i64) -> Vec<u8> {
    let mut x = u64::try_from(n)
        .unwrap()
        .wrapping_mul(0x9e37_79b9_7f4a_7c15)
        | 1;
    let len = 100 + (x >> 40) % 1500;
    (0..len)
        .map(|_| {
            x ^= x << 13;
            x ^= x >> 7;
            x ^= x << 17;
            x.to_le_bytes()[3]
        })
        .collect()
}

/// Makes the tables, unless they are there.
fn make(db: &Connection) -> rusqlite::Result<()> {
    db.execute_batch(
        "BEGIN IMMEDIATE; \
         CREATE TABLE IF NOT EXISTS a(n); CREATE TABLE IF NOT EXISTS r(n INTEGER PRIMARY KEY, v BLOB); \
         CREATE TABLE IF NOT EXISTS b(n); \
         INSERT INTO a SELECT 0 WHERE NOT EXISTS (SELECT * FROM a); \
         INSERT INTO b SELECT 0 WHERE NOT EXISTS (SELECT * FROM b); COMMIT",
    )
}

/// Goes from state `n - 1` to state `n`.
fn advance(db: &Connection, n: i64) -> rusqlite::Result<()> {
    db.execute_batch("BEGIN IMMEDIATE")?;
    db.prepare_cached("UPDATE a SET n=?")?.execute([n])?;
    db.prepare_cached("INSERT INTO r VALUES(?,?)")?
        .execute((n, blob(n)))?;
    db.prepare_cached("DELETE FROM r WHERE n<=?")?
        .execute([n - ROWS])?;
    db.prepare_cached("UPDATE b SET n=?")?.execute([n])?;
    db.execute_batch("COMMIT")
}

/// Reads the state; panics if it is none. Nothing if the tables are not there.
fn state(db: &Connection, name: &str) -> rusqlite::Result<Option<i64>> {
    db.execute_batch("BEGIN")?;
    let read = || -> rusqlite::Result<Option<i64>> {
        let tables: i64 =
            db.query_row("SELECT count(*) FROM sqlite_schema", [], |row| row.get(0))?;
        if tables == 0 {
            return Ok(None);
        }
        let a: i64 = db.query_row("SELECT n FROM a", [], |row| row.get(0))?;
        let mut found = BTreeMap::new();
        let mut rows = db.prepare_cached("SELECT n, v FROM r")?;
        let mut rows = rows.query([])?;
        while let Some(row) = rows.next()? {
            found.insert(row.get::<_, i64>(0)?, row.get::<_, Vec<u8>>(1)?);
        }
        let b: i64 = db.query_row("SELECT n FROM b", [], |row| row.get(0))?;
        assert_eq!(a, b, "{name}: two tables that one transaction changes");
        let wanted: BTreeMap<i64, Vec<u8>> =
            (1.max(a - ROWS + 1)..=a).map(|n| (n, blob(n))).collect();
        assert!(
            found == wanted,
            "{name}: state {a} has rows {:?}",
            found.keys()
        );
        Ok(Some(a))
    };
    let result = read();
    let _ = db.execute_batch("ROLLBACK");
    result
}

/// What the writers were told: the last state acknowledged, by database.
type Acknowledged = BTreeMap<&'static str, Option<i64>>;

/// Writers on a node, one per database, and one that makes and drops databases.
struct Load {
    stop: Arc<AtomicBool>,
    commits: Vec<Arc<AtomicU64>>,
    threads: Vec<(&'static str, JoinHandle<Ended>)>,
}

struct Ended {
    acknowledged: Option<i64>,
    error: Option<String>,
}

impl Load {
    /// `churned` is part of the names of databases that come and go; there are none if it is empty.
    fn start(node: &Node, from: &Acknowledged, churned: &str) -> Load {
        let stop = Arc::new(AtomicBool::new(false));
        let mut load = Load {
            stop,
            commits: Vec::new(),
            threads: Vec::new(),
        };
        for (name, pragmas) in DATABASES {
            let (stop, commits) = (load.stop.clone(), Arc::new(AtomicU64::new(0)));
            let path = node.path(name);
            load.commits.push(commits.clone());
            let mut acknowledged = from.get(name).copied().flatten();
            let run = move || {
                let error = write(&path, pragmas, &mut acknowledged, &stop, &commits)
                    .err()
                    .map(|e| e.to_string());
                Ended {
                    acknowledged,
                    error,
                }
            };
            load.threads.push((name, std::thread::spawn(run)));
        }
        if churned.is_empty() {
            return load;
        }
        let (stop, dir, name) = (load.stop.clone(), node.path(""), churned.to_owned());
        let run = move || Ended {
            acknowledged: None,
            error: churn(&dir, &name, &stop).err(),
        };
        load.threads.push(("churn", std::thread::spawn(run)));
        load
    }

    /// Says whether every writer has made so many commits, or ended.
    fn has_made(&self, count: u64) -> bool {
        self.commits
            .iter()
            .zip(&self.threads)
            .all(|(c, (_, t))| c.load(Ordering::Relaxed) >= count || t.is_finished())
    }

    /// Ends the writers and notes what they were told. Returns their errors.
    fn end(self, acknowledged: &mut Acknowledged) -> Vec<String> {
        self.stop.store(true, Ordering::Relaxed);
        let mut errors = Vec::new();
        for (name, thread) in self.threads {
            let ended = thread.join().unwrap();
            if name != "churn" {
                acknowledged.insert(name, ended.acknowledged);
            }
            errors.extend(ended.error.map(|e| format!("{name}: {e}")));
        }
        errors
    }

    /// Lets the writers go on without their daemon for a while, where they can, and ends them.
    fn outlive(self, acknowledged: &mut Acknowledged) {
        let made: Vec<u64> = self
            .commits
            .iter()
            .map(|c| c.load(Ordering::Relaxed))
            .collect();
        wait_for("writers to go on or fail", || {
            self.commits
                .iter()
                .zip(&made)
                .zip(&self.threads)
                .all(|((c, made), (_, t))| c.load(Ordering::Relaxed) >= made + 3 || t.is_finished())
        });
        drop(self.end(acknowledged));
    }
}

/// Writes until told to stop or something fails.
fn write(
    path: &Path,
    pragmas: &str,
    acknowledged: &mut Option<i64>,
    stop: &AtomicBool,
    commits: &AtomicU64,
) -> rusqlite::Result<()> {
    let open = || {
        let db = Connection::open(path)?;
        db.busy_timeout(PATIENCE)?;
        db.execute_batch(pragmas)?;
        db.execute_batch("PRAGMA wal_autocheckpoint=20")?;
        Ok::<_, rusqlite::Error>(db)
    };
    let mut db = open()?;
    make(&db)?;
    let mut n = acknowledged.unwrap_or(0);
    *acknowledged = Some(n);
    while !stop.load(Ordering::Relaxed) {
        advance(&db, n + 1)?;
        n += 1;
        *acknowledged = Some(n);
        commits.fetch_add(1, Ordering::Relaxed);
        match n % 60 {
            20 if path.ends_with("wal.db") => {
                db.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(()))?
            }
            20 if path.ends_with("full.db") => {
                drop(db);
                db = open()?;
            }
            20 if path.ends_with("delete.db") => {
                let size = if n % 120 == 20 { 1024 } else { 4096 };
                db.execute_batch(&format!("PRAGMA page_size={size}; VACUUM"))?;
            }
            _ => {}
        }
    }
    Ok(())
}

/// Makes databases and drops them, all but the first.
fn churn(dir: &Path, name: &str, stop: &AtomicBool) -> Result<(), String> {
    for i in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let path = dir.join(format!("churn-{name}-{}.db", i.min(1)));
        let db = Connection::open(&path).map_err(|e| e.to_string())?;
        db.busy_timeout(PATIENCE).map_err(|e| e.to_string())?;
        let mode = ["wal", "delete"][i % 2];
        db.execute_batch(&format!(
            "PRAGMA journal_mode={mode}; CREATE TABLE IF NOT EXISTS t(x); INSERT INTO t VALUES({i})"
        ))
        .map_err(|e| e.to_string())?;
        drop(db);
        if i > 0 {
            fs::remove_file(&path).map_err(|e| e.to_string())?;
        }
    }
    Ok(())
}

/// Requires that a database is whole and at the last acknowledged state, or the one that was being committed.
fn check(node: &Node, acknowledged: &mut Acknowledged, context: &str) {
    for (name, last) in acknowledged {
        let db = node.open(name);
        let ok: String = db
            .query_row("PRAGMA integrity_check", [], |row| row.get(0))
            .unwrap_or_else(|e| panic!("{context}: {name}: {e}"));
        assert_eq!(ok, "ok", "{context}: {name}");
        let found = state(&db, name).unwrap_or_else(|e| panic!("{context}: {name}: {e}"));
        let may_be = [*last, Some(last.map_or(0, |n| n + 1))];
        assert!(
            may_be.contains(&found),
            "{context}: {name} is at {found:?}, acknowledged was {last:?}"
        );
        *last = found;
    }
}

/// Requires that a replica comes to the primary's states.
fn check_replica(primary: &Node, replica: &Node, acknowledged: &Acknowledged) {
    for (name, last) in acknowledged {
        if last.is_some() {
            assert_same(primary, replica, name);
        }
    }
}

const DATA_KEYS: &str =
    ", segment-size: 64KiB, retention-size: 200KB, retention-monitor-interval: 20ms";

fn small_logs() -> Options {
    Options {
        fuse_keys: std::env::var("LITEFS_TEST_FUSE_KEYS").unwrap_or_default(),
        data_keys: DATA_KEYS.into(),
        ..Options::default()
    }
}
