//! The site's databases, their migration, and the worker.
//!
//! Connections have rusqlite's defaults: a plain `BEGIN`, and a busy timeout of five seconds. A
//! transaction that has read fails at once beside another writer, on any machine
//! (<https://sqlite.org/lang_transaction.html>, section 2.1). So the server's writes take turns, as
//! in Node.js, and the worker has a database of its own, as in Rails. No request then fails on one
//! machine.

use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Result;
use rusqlite::{Connection, ErrorCode};

use super::{outside, payments, releases};
use crate::checker::Payer;
use crate::http::shop::pictures;
use crate::workload;

/// Has a row for each visit that has written.
pub(super) const MAIN: &str = "site-wal.db";
/// Has the row `ID` for each job, and `-ID` once that is done.
pub(crate) const JOBS: &str = "jobs.db";
pub(super) const POLL: Duration = Duration::from_millis(200);
/// A primary that is cut off keeps its lease for longer.
const BETWEEN_PAYMENTS: Duration = Duration::from_millis(500);

/// The first statement of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum First {
    Read,
    Write,
}

/// The table `t` of one database, with a pool of connections.
pub(super) struct Table {
    pub(super) db: &'static str,
    idle: Mutex<Vec<Connection>>,
    turn: Mutex<()>,
}

impl Table {
    pub(super) fn new(db: &'static str) -> Table {
        Table {
            db,
            idle: Mutex::default(),
            turn: Mutex::default(),
        }
    }

    pub(super) fn with<T>(
        &self,
        work: impl FnOnce(&mut Connection) -> rusqlite::Result<T>,
    ) -> Result<T> {
        let idle = || self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        let pooled = idle().pop();
        let mut connection = pooled.map_or_else(|| Connection::open(self.db), Ok)?;
        let result = work(&mut connection);
        let checked = match &result {
            // A statement that never got its lock has met no schema.
            Err(error) if error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy) => Ok(()),
            _ => releases::OWN.check(self.db, &connection),
        };
        idle().push(connection);
        let value = result.map_err(|error| anyhow::anyhow!(workload::show(&error)))?;
        checked.map(|()| value)
    }

    pub(super) fn has(&self, id: i64) -> Result<bool> {
        self.with(|db| has(db, id))
    }

    /// Returns the row that was added last, or zero.
    pub(super) fn newest(&self) -> Result<i64> {
        self.with(|db| db.query_row("SELECT id FROM latest", [], |row| row.get(0)))
    }

    /// Adds a row, unless it exists.
    pub(super) fn add(&self, id: i64, first: First) -> Result<()> {
        if is_replica() {
            outside::note_replica_write(id)?;
        }
        let _turn = self.turn.lock().unwrap_or_else(PoisonError::into_inner);
        self.with(|db| {
            let transaction = db.transaction()?;
            if first == First::Write || !has(&transaction, id)? {
                transaction.execute("INSERT OR IGNORE INTO t VALUES(?1, x'')", [id])?;
                transaction.execute("UPDATE latest SET id = ?1", [id])?;
            }
            transaction.commit()
        })
    }
}

fn has(db: &Connection, id: i64) -> rusqlite::Result<bool> {
    db.prepare_cached("SELECT 1 FROM t WHERE id = ?1")?
        .exists([id])
}

/// Returns whether this node is a replica. Only the proofs of a run depend on that.
pub(super) fn is_replica() -> bool {
    std::fs::read_link(MAIN).is_ok_and(|db| db.with_file_name(".primary").exists())
}

/// Creates the tables. It only reads if they exist.
pub(super) fn migrate() -> Result<()> {
    for (name, schema) in [
        (MAIN, ""),
        (JOBS, payments::SCHEMA),
        (pictures::DB, pictures::SCHEMA),
    ] {
        if !Connection::open(name)?
            .prepare("SELECT 1 FROM sqlite_schema")?
            .exists([])?
        {
            workload::create_one(Path::new(name), "wal", |db| db.execute_batch(schema))?;
        }
    }
    Ok(())
}

/// Sends a mail for each job, and then marks the job as done. It also makes payments.
pub(super) fn work() -> ! {
    const OPEN: &str = "SELECT id FROM t WHERE id > 0 AND -id NOT IN (SELECT id FROM t)";
    let jobs = Table::new(JOBS);
    let run_open_jobs = || -> Result<()> {
        let ids: Vec<i64> = jobs.with(|db| {
            db.prepare_cached(OPEN)?
                .query_map([], |row| row.get(0))?
                .collect()
        })?;
        ids.into_iter().try_for_each(|id| {
            outside::send_mail(&format!("job {id}"))?;
            jobs.add(-id, First::Write)
        })
    };
    let mut paid_at = Instant::now();
    loop {
        if let Err(error) = run_open_jobs() {
            eprintln!("worker: {error:#}");
        }
        if paid_at.elapsed() >= BETWEEN_PAYMENTS {
            if let Err(error) = payments::pay(&jobs, Payer::Worker) {
                eprintln!("worker's payment: {error:#}");
            }
            paid_at = Instant::now();
        }
        std::thread::sleep(POLL);
    }
}
