//! Cuts off programs that never release SQLite's lock, once they may no longer write the database.
//!
//! ```text
//! a program keeps its lock ──HOLDER_PATIENCE──▶ its files are frozen, copies replace them ──▶ revoked
//! ```
//!
//! The program's next commit fails with an I/O error, and it has to reopen the database. Its
//! earlier commits are captured from the copies. If the cluster lacks them, they are kept as
//! diverged transactions.
//!
//! INV-FENCE-1: after the node loses its role, such a program can commit for `HOLDER_PATIENCE` plus
//! the time that cutting it off takes.
//!
//! The node waits for programs in ordinary transactions, because they release their lock at the
//! end.

use std::collections::HashMap;
use std::fs::File;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::replace::{self, CutOffError};
use super::survivors::Survivors;
use litefs_base::timeouts::HOLDER_PATIENCE;
use litefs_base::{DbName, chain};
use litefs_db::Db;
use litefs_db::write_access::cut_off::{FileStamp, Hold};
use litefs_store::data_dir::DataDir;

/// When it is tried again to cut off a program.
const AGAIN: Duration = Duration::from_secs(10);

/// Databases whose writes cannot be revoked, because a program keeps the lock.
#[derive(Debug)]
pub struct Holders {
    survivors: Arc<Survivors>,
    data_dir: DataDir,
    /// Order: before the locks of the databases.
    held: Mutex<HashMap<DbName, Held>>,
    /// One at a time is cut off: they share the file that names what is frozen.
    /// Order: before the locks of the databases.
    cutting_off: Mutex<()>,
}

#[derive(Debug, Default)]
struct Held {
    looked: Option<Instant>,
    /// `None` while the program may be in an ordinary transaction.
    since: Option<Instant>,
    stamp: Option<FileStamp>,
    tried: Option<Instant>,
}

impl Held {
    /// Takes note of a look at the lock; returns whether it is time to cut the program off.
    fn saw(&mut self, hold: Hold, now: Instant) -> bool {
        let looked = self.looked.replace(now);
        if looked.is_none_or(|at| now - at > HOLDER_PATIENCE) {
            // It could be written meanwhile.
            (self.since, self.stamp) = (None, None);
        }
        match hold {
            Hold::Free => (self.since, self.stamp) = (None, None),
            // Its first one, or one of many.
            Hold::Transaction => {}
            Hold::Lasting => {
                self.since.get_or_insert(now);
            }
            // Written without a journal, and the lock was kept.
            Hold::WithoutJournal(stamp) => {
                if self
                    .stamp
                    .replace(stamp)
                    .is_some_and(|before| before != stamp)
                {
                    self.since.get_or_insert(now);
                }
            }
        }
        let was_tried = self.tried.is_some_and(|at| now - at < AGAIN);
        let is_due = self
            .since
            .is_some_and(|since| now - since >= HOLDER_PATIENCE)
            && !was_tried;
        if is_due {
            self.tried = Some(now);
        }
        is_due
    }
}

impl Holders {
    /// Watches no database yet.
    pub fn new(survivors: Arc<Survivors>, data_dir: DataDir) -> Arc<Holders> {
        Arc::new(Holders {
            survivors,
            data_dir,
            held: Mutex::default(),
            cutting_off: Mutex::default(),
        })
    }

    /// Inspects the databases whose writes could not be revoked. `left` must list all of them. A
    /// separate thread cuts programs off.
    pub fn look(self: &Arc<Self>, left: &[Arc<Db>]) {
        let mut held = self.held.lock();
        held.retain(|name, _| left.iter().any(|db| db.name() == name));
        for db in left {
            let hold = match db.write_access().hold() {
                Ok(hold) => hold,
                Err(error) => {
                    tracing::debug!(db = %db.name(), error = chain(&error), "look at a lock");
                    continue;
                }
            };
            let now = Instant::now();
            let this = held.entry(db.name().clone()).or_default();
            if this.saw(hold, now) {
                let (db, holders) = (db.clone(), self.clone());
                std::thread::spawn(move || {
                    let _one = holders.cutting_off.lock();
                    cut_off(&db, &holders.data_dir, &holders.survivors);
                });
            }
        }
    }
}

fn cut_off(db: &Db, data_dir: &DataDir, survivors: &Survivors) {
    let began = Instant::now();
    let replace = |may_write| {
        replace::replace(
            &db.paths().main,
            &data_dir.tmp(),
            &data_dir.fenced(),
            may_write,
        )
    };
    let is_committed_by_kernel = db.write_access().is_committed_by_kernel();
    let end_writes = |file: &File| Ok(replace::freeze(file, &db.paths().wal)?);
    let done = db.write_access().cut_off(end_writes, || {
        match replace(true) {
            // The files need not be frozen: the program's commits go through the daemon, which
            // refuses them.
            Err(CutOffError::CannotFreeze { .. }) if !is_committed_by_kernel => replace(false)?,
            done => done?,
        }
        survivors.replaced(&db.paths().relative);
        Ok(())
    });
    match done {
        Ok(false) => {}
        Ok(true) => tracing::error!(
            db = %db.name(), elapsed_ms = began.elapsed().as_millis(),
            "a program may no longer write this database, and locks cannot stop it \
             (`locking_mode=EXCLUSIVE`, an engine that locks the whole file, or a removed WAL): \
             it was cut off, and gets I/O errors until it reopens the database"
        ),
        Err(error) => tracing::error!(
            db = %db.name(), error = chain(&error),
            "a program may no longer write this database, and cannot be cut off here; its commits \
             will be kept as diverged transactions: stop the program"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_that_keeps_its_lock_is_cut_off_after_a_second_and_one_in_a_transaction_never() {
        let began = Instant::now();
        let at = |ms| began + Duration::from_millis(ms);
        let mut keeps = Held::default();
        assert!(!keeps.saw(Hold::Lasting, at(0)));
        assert!(!keeps.saw(Hold::Lasting, at(900)));
        assert!(keeps.saw(Hold::Lasting, at(1000)));
        assert!(!keeps.saw(Hold::Lasting, at(1100)), "it is under way");
        assert!(
            !keeps.saw(Hold::Lasting, at(60_000)),
            "of another change of the role"
        );
        let mut gives_back = Held::default();
        for ms in (0..10_000).step_by(500) {
            let hold = match ms % 1000 {
                0 => Hold::Lasting,
                _ => Hold::Free,
            };
            assert!(!gives_back.saw(hold, at(ms)), "{ms}");
        }
        let mut in_transaction = Held::default();
        for ms in (0..10_000).step_by(500) {
            assert!(!in_transaction.saw(Hold::Transaction, at(ms)), "{ms}");
        }
        let mut never_idle_for_long = Held::default();
        assert!(!never_idle_for_long.saw(Hold::Lasting, at(0)));
        assert!(!never_idle_for_long.saw(Hold::Transaction, at(600)));
        assert!(never_idle_for_long.saw(Hold::Transaction, at(1200)));
    }
}
