//! Notes the databases whose files a request replaces or empties, until it ends (INV-FILE-3).
//!
//! One thread runs all hooks of a request. So that thread keeps the list, and no request can end the
//! note of another.

use std::cell::RefCell;
use std::sync::Arc;

use litefs_db::{Db, DbError};
use litefs_fuse::{Errno, Op};

use super::{LiteVolume, refuse};

thread_local! {
    static NOTED: RefCell<Vec<Arc<Db>>> = const { RefCell::new(Vec::new()) };
}

/// Captures a WAL that is about to go. Notes its database, if the file lacks some of its commits.
pub(super) fn capture_last_of_wal(db: &Arc<Db>) -> Result<(), DbError> {
    if db.primary().capture_last_of_wal()? {
        NOTED.with_borrow_mut(|noted| noted.push(db.clone()));
    }
    Ok(())
}

impl LiteVolume {
    /// Returns the databases whose file or WAL an operation replaces, or whose file it empties.
    fn replaced_by(&self, op: &Op<'_>) -> Vec<Arc<Db>> {
        match *op {
            Op::Truncate { path, size: 0 } => self.store.at(path).into_iter().collect(),
            Op::Rename { from, to, exchange } => {
                let mut dbs = self.store.below(to);
                if exchange {
                    dbs.extend(self.store.below(from));
                }
                dbs.extend([from, to].iter().filter_map(|p| self.owner_by(p, "-wal")));
                dbs
            }
            _ => Vec::new(),
        }
    }

    /// Notes the databases that an operation replaces.
    pub(super) fn begin_replacing(&self, op: &Op<'_>) -> Result<(), Errno> {
        for db in self.replaced_by(op) {
            (db.primary().begin_replacing())
                .map_err(|error| refuse(&db, "note before it is replaced", &error))?;
            NOTED.with_borrow_mut(|noted| noted.push(db));
        }
        Ok(())
    }

    /// Has the noted databases compared, after the request has succeeded, failed or been refused.
    pub(super) fn end_replacing(&self) {
        for db in NOTED.take() {
            db.primary().end_replacing();
            self.watcher.look_at(&db.paths().relative);
        }
    }
}
