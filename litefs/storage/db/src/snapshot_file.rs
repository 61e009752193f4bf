//! Gives the file for a database's incoming snapshot to the snapshot that began last.
//!
//! The stream from a primary and each fetch of a takeover can begin a snapshot, and an interrupted
//! one is kept for later. They all use one file, but each verifies only the checksums in its own
//! memory. So an earlier snapshot must neither write nor install that file.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};

use crate::DbError;

/// Knows which snapshot owns the file.
#[derive(Debug, Default)]
pub(crate) struct SnapshotFile {
    /// Held while the file is created, written or installed. Order: before the database's locks.
    in_use: Mutex<()>,
    /// The number of the owner. It changes only with `in_use` held.
    owner: AtomicU64,
}

impl SnapshotFile {
    /// Takes the file from its owner, once that one's current step has ended. Returns the number of
    /// the new owner.
    pub(crate) fn take(&self) -> (MutexGuard<'_, ()>, u64) {
        let guard = self.in_use.lock();
        (guard, self.owner.fetch_add(1, Ordering::AcqRel) + 1)
    }

    pub(crate) fn is_owned_by(&self, no: u64) -> bool {
        self.owner.load(Ordering::Acquire) == no
    }

    /// Keeps the file for one step of its owner.
    pub(crate) fn keep(&self, no: u64) -> Result<MutexGuard<'_, ()>, DbError> {
        let guard = self.in_use.lock();
        (self.is_owned_by(no).then_some(guard)).ok_or(DbError::SnapshotReplaced)
    }
}
