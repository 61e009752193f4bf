//! What SQLite can do to a database, followed by a replica.
//!
//! A program on the replica reads all the time, and must never see an error or a damaged database. After each step both
//! nodes hold the same pages, by their positions, by what SQLite reads, and by SQLite's own check.

mod files;
mod journals;
mod pages;
mod transactions;

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use litefs_sqlite_format::page_sum;
use rusqlite::fallible_iterator::FallibleIterator;
use rusqlite::{Connection, OpenFlags};

use crate::harness::{Node, assert_same, assert_same_pages, wait_for};

const TABLE: &str = "CREATE TABLE t(id INTEGER PRIMARY KEY, v BLOB)";

/// A primary and a replica.
struct Pair {
    primary: Node,
    replica: Node,
    _dir: tempfile::TempDir,
}

impl Pair {
    fn start(dir: tempfile::TempDir, passthrough: bool) -> Pair {
        let keys = if passthrough {
            ""
        } else {
            ", passthrough: \"off\""
        };
        let primary = Node::primary(dir.path(), keys);
        let replica = Node::replica(dir.path(), "replica", &primary, keys);
        Pair {
            primary,
            replica,
            _dir: dir,
        }
    }

    fn same(&self, db: &mut Connection, name: &str) -> String {
        assert_same_pages(&self.primary, db, &self.replica, name)
    }

    /// Runs statements, comparing after each, beside a reader on the replica.
    fn steps(&self, db: &mut Connection, name: &str, steps: &[&str]) {
        let mut reader = None;
        for step in steps {
            run(db, step);
            if text(db, "PRAGMA page_count") != "0" {
                self.same(db, name);
                reader.get_or_insert_with(|| Reader::start(&self.replica, name));
            }
        }
        reader.unwrap().stop();
    }
}

/// Runs a statement that may give rows, or several.
fn run(db: &Connection, sql: &str) {
    let all = || {
        let mut batch = rusqlite::Batch::new(db, sql);
        while let Some(mut statement) = batch.next()? {
            let mut rows = statement.query([])?;
            while rows.next()?.is_some() {}
        }
        Ok::<(), rusqlite::Error>(())
    };
    all().unwrap_or_else(|e| panic!("{sql}: {e}"));
}

pub(crate) fn text(db: &Connection, sql: &str) -> String {
    db.query_row(sql, [], |r| {
        Ok(match r.get_ref(0)? {
            rusqlite::types::ValueRef::Text(t) => String::from_utf8_lossy(t).into_owned(),
            rusqlite::types::ValueRef::Integer(i) => i.to_string(),
            other => format!("{other:?}"),
        })
    })
    .unwrap_or_else(|e| panic!("{sql}: {e}"))
}

/// Inserts `rows` rows of about `bytes` random bytes.
fn insert(rows: u32, bytes: u32) -> String {
    format!(
        "WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x+1 FROM c WHERE x<{rows}) \
         INSERT INTO t(v) SELECT randomblob({bytes}) FROM c"
    )
}

/// A thread that reads a database of a replica through one connection all the time.
struct Reader {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<u32>>,
}

impl Reader {
    fn start(replica: &Node, name: &str) -> Reader {
        let path = replica.path(name);
        let stop = Arc::new(AtomicBool::new(false));
        let ends = stop.clone();
        let (begun, has_begun) = std::sync::mpsc::channel();
        let thread = std::thread::spawn(move || read_on(path, &ends, &begun));
        has_begun.recv().expect("the reader on the replica failed");
        Reader {
            stop,
            thread: Some(thread),
        }
    }

    fn stop(mut self) {
        self.stop.store(true, Ordering::Release);
        if let Some(thread) = self.thread.take() {
            let rounds = thread.join().expect("the reader on the replica failed");
            assert!(rounds > 0, "the reader has not read once");
        }
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Release);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn read_on(path: PathBuf, stop: &AtomicBool, begun: &std::sync::mpsc::Sender<()>) -> u32 {
    let db = Connection::open_with_flags(&path, OpenFlags::SQLITE_OPEN_READ_ONLY).unwrap();
    // No busy timeout: nothing may be in a reader's way.
    let mut rounds = 0;
    loop {
        db.execute_batch("BEGIN").unwrap();
        let before = text(&db, "SELECT count(*) FROM sqlite_schema");
        assert_eq!(text(&db, "PRAGMA quick_check"), "ok");
        assert_eq!(text(&db, "SELECT count(*) FROM sqlite_schema"), before);
        db.execute_batch("COMMIT").unwrap();
        rounds += 1;
        let _ = begun.send(());
        if stop.load(Ordering::Acquire) {
            return rounds;
        }
    }
}

fn page_size(pair: &Pair, size: u32) {
    for mode in ["wal", "delete"] {
        let name = format!("{mode}-{size}.db");
        let mut db = pair.primary.open(&name);
        run(&db, &format!("PRAGMA page_size={size}"));
        run(&db, &format!("PRAGMA journal_mode={mode}"));
        pair.steps(
            &mut db,
            &name,
            &[
                TABLE,
                &insert(300, 300),
                "UPDATE t SET v=randomblob(700) WHERE id%3=0",
                "DELETE FROM t WHERE id>20",
                "VACUUM",
            ],
        );
        assert_eq!(text(&db, "PRAGMA page_size"), size.to_string());
    }
}
