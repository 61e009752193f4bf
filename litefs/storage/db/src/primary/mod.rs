//! Handles a writable database: programs write to it, and litefs captures their commits into the
//! log.
//!
//! A borrower also uses this module, although its node is not the primary. This module has no
//! access to the state with which `replica` serves readers.
//!
//! | module | job |
//! |---|---|
//! | `wal` | COMMIT in WAL mode; `mount::watcher` calls it afterwards |
//! | `journal` | COMMIT in a rollback mode; `mount::commits` calls it while the program waits |
//! | `full_scan`, `uncounted` | writes that leave no trace, and how they differ from damage |
//! | `synced` | the ends of transactions of a program that keeps its lock |
//! | `commit` | logs the range and publishes the position, for all of these |
//! | `wal_round`, `wal_removal` | the last capture before a WAL is reset or removed |
//! | `replaced`, `stand_in` | other files that take the database's name |
//! | `pending` | a COMMIT that waits for other nodes; the wait itself is in `cluster::quorum` |
//! | `at_sync` | a COMMIT that waits at the sync of a WAL whose writes litefs may not see |
//! | `completion` | the write that completes such a COMMIT in a WAL |
//! | `frames`, `scan`, `padding` | read and check the frames of a WAL |
//! | `oversized` | the same for a transaction that is too large for memory |
//! | `inspected` | spares the watcher its checks of a WAL whose commits wait |
//! | `forwarded` | a borrower's COMMIT, which waits for the primary |
//! | `keeper` | keeps the former versions of pages, for an undo |
//! | `writable` | the state of this role |
//! | `sqlite_model`, `tests` | a model of SQLite's writes, and the tests that use it |

pub(super) mod at_sync;
mod commit;
mod completion;
pub(super) mod forwarded;
mod frames;
pub(super) mod full_scan;
mod inspected;
mod journal;
pub(super) mod keeper;
mod oversized;
mod padding;
mod page_buffer;
pub(super) mod pending;
mod replaced;
mod scan;
#[cfg(test)]
mod sqlite_model;
pub(super) mod stand_in;
mod synced;
#[cfg(test)]
mod tests;
mod uncounted;
mod wal;
mod wal_removal;
mod wal_round;
pub(super) mod writable;

use std::time::Duration;

use litefs_ltx::Pos;
use parking_lot::{MappedMutexGuard, Mutex};

use crate::log::Log;
use crate::role_lock::RoleLock;
use crate::{Damage, DbFiles, DbPaths, History, NodeContext, Programs, Status, Writable};
use litefs_base::DbName;

/// Captures the commits of one database. A read-only database has nothing to capture.
pub struct Primary<'a> {
    pub(super) name: &'a DbName,
    pub(super) paths: &'a DbPaths,
    pub(super) node: &'a NodeContext,
    pub(super) files: &'a DbFiles,
    pub(super) log: &'a Log,
    pub(super) history: &'a History,
    pub(super) status: &'a Status,
    pub(super) programs: &'a Programs,
    pub(super) damage: &'a Damage,
    pub(super) state: &'a dyn RoleLock<Writable>,
    /// The position before a logged commit that its program is about to write (INV-HELD-2).
    pub(super) unwritten: &'a Mutex<Option<Pos>>,
}

impl<'a> Primary<'a> {
    /// Takes the lock, unless the database is or becomes read-only. A request of the mount may hold
    /// a directory that the thread with the lock of a read-only database waits for (INV-ROLE-2).
    pub(super) fn lock_if_writable(&self) -> Option<MappedMutexGuard<'a, Writable>> {
        while self.status.is_writable() {
            if let Some(locked) = self.state.try_lock_for(Duration::from_millis(50)) {
                self.status.stir();
                return locked.into_role();
            }
        }
        None
    }
}
