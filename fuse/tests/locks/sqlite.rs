//! Processes that share a database by SQLite's locks.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rusqlite::Connection;

use crate::support::{Plain, Program, TestMount, say, wait_for, wait_to_go_on};

const WRITERS: usize = 3;
const READERS: usize = 2;
const TRANSACTIONS: usize = 100;

fn connect(path: &Path) -> Connection {
    let db = Connection::open(path).unwrap();
    db.busy_timeout(Duration::from_secs(60)).unwrap();
    db.pragma_update(None, "synchronous", "OFF").unwrap();
    db
}

fn number(db: &Connection, sql: &str) -> usize {
    let number: u32 = db.query_row(sql, [], |row| row.get(0)).unwrap();
    usize::try_from(number).unwrap()
}

/// A program that writes, reads, or holds the lock of a writer.
#[test]
fn child_uses_sqlite() {
    let Some(told) = Program::told() else { return };
    let db = connect(told[0].as_ref());
    let write =
        "BEGIN IMMEDIATE; INSERT INTO rows VALUES (randomblob(100)); UPDATE total SET n = n + 1;";
    match told[1].as_str() {
        "write" => {
            for _ in 0..TRANSACTIONS {
                db.execute_batch(&format!("{write} COMMIT")).unwrap();
            }
        }
        "read" => {
            let mut seen = 0;
            while seen < WRITERS * TRANSACTIONS {
                let sql = "SELECT count(*) + (SELECT n FROM total) FROM rows";
                let both = number(&db, sql);
                assert!(
                    both.is_multiple_of(2) && both / 2 >= seen,
                    "{both} after {seen}"
                );
                seen = both / 2;
            }
        }
        _ => {
            db.execute_batch(write).unwrap();
            say("writing");
            wait_to_go_on();
        }
    }
}

fn share(journal_mode: &str) {
    let mount = TestMount::start(litefs_testkit::fixture!(), Arc::new(Plain));
    let path = mount.path("db");
    let db = connect(&path);
    db.pragma_update(None, "journal_mode", journal_mode)
        .unwrap();
    db.execute_batch(
        "CREATE TABLE rows (data); CREATE TABLE total (n); INSERT INTO total VALUES (0)",
    )
    .unwrap();
    let start = |what: &str| {
        let told = format!("{}\n{what}", path.display());
        Program::start("sqlite::child_uses_sqlite", &told)
    };
    let mut killed = start("hold");
    killed.hear("writing");
    let others: Vec<Program> = std::iter::repeat_n("write", WRITERS)
        .chain(std::iter::repeat_n("read", READERS))
        .map(start)
        .collect();
    killed.kill();
    others.into_iter().for_each(Program::succeed);
    let all = WRITERS * TRANSACTIONS;
    assert_eq!(number(&db, "SELECT count(*) FROM rows"), all);
    assert_eq!(number(&db, "SELECT n FROM total"), all);
    let integrity: String = db
        .query_row("PRAGMA integrity_check", [], |row| row.get(0))
        .unwrap();
    assert_eq!(integrity, "ok");
    drop(db);
    wait_for("no locks", || {
        mount.holders("db").is_empty() && mount.holders("db-shm").is_empty()
    });
}

#[test]
fn processes_share_a_wal_database() {
    share("WAL");
}

#[test]
fn processes_share_a_rollback_database() {
    share("DELETE");
}
