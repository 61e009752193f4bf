//! Handles a read-only database: litefs applies ranges of transactions to it, and serves the
//! programs that read it.
//!
//! The primary also uses this module for a database that it has lent to another node. This module
//! has no access to the state with which `primary` captures commits.
//!
//! | module | job |
//! |---|---|
//! | `apply` | checks a range, logs it, and writes its pages |
//! | `hidden` | a logged commit that readers do not see yet |
//! | `queue` | the logged ranges of a gated database that readers do not see yet |
//! | `install` | finishes the installation of a snapshot |
//! | `pages` | the source of those pages, in memory or in a file |
//! | `readers` | holds SQLite's locks from the first open to the last close |
//! | `wal_writer`, `shm` | write a WAL and a wal-index for readers |
//! | `file_writer` | writes the file between two read transactions, in a rollback mode |
//! | `rollback_mode` | chooses between the file and a WAL |
//! | `old_file` | protects transactions that began before there was a WAL |
//! | `empty_file` | readers of a database without pages |
//! | `foreign_writes`, `seal` | notice programs that write without POSIX locks |
//! | `read_only` | the state of this role |

mod apply;
mod empty_file;
mod file_writer;
mod foreign_writes;
pub(super) mod hidden;
pub(super) mod install;
pub(super) mod old_file;
pub(super) mod pages;
pub(super) mod queue;
pub(super) mod read_only;
pub(super) mod readers;
mod rollback_mode;
mod seal;
pub(crate) mod shm;
pub(super) mod twin;
pub(super) mod wal_writer;

use parking_lot::MappedMutexGuard;

use self::read_only::ReaderState;
use crate::log::Log;
use crate::role_lock::RoleLock;
use crate::{Busy, DbError, DbFiles, DbPaths, History, NodeContext, Programs, ReadOnly, Status};
use litefs_base::DbName;

/// Applies ranges to one database, and serves its readers. Ranges cannot be applied while the
/// database is writable.
pub struct Replica<'a> {
    pub(super) name: &'a DbName,
    pub(super) paths: &'a DbPaths,
    pub(super) node: &'a NodeContext,
    pub(super) files: &'a DbFiles,
    pub(super) log: &'a Log,
    pub(super) history: &'a History,
    pub(super) status: &'a Status,
    pub(super) programs: &'a Programs,
    pub(super) state: &'a dyn RoleLock<ReadOnly>,
    pub(super) reader_state: &'a ReaderState,
}

impl<'a> Replica<'a> {
    /// Takes the lock in order to write pages. Fails if the database is closed or writable.
    pub(super) fn lock_for_pages(&self) -> Result<MappedMutexGuard<'a, ReadOnly>, DbError> {
        let mut locked = self.state.lock();
        self.files.check_is_open(locked.content())?;
        locked
            .into_role()
            .ok_or_else(|| self.files.busy(Busy::Writing))
    }

    fn publish(&self, inner: &ReadOnly, timestamp_ms: i64) {
        self.status
            .publish(self.log, inner, inner.hidden_pos(), timestamp_ms);
    }
}
