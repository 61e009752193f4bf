//! What a database reports about its transactions, for events and metrics.

use std::sync::atomic::{AtomicU64, Ordering};

/// Counters of one database since the node started.
#[derive(Debug, Default)]
pub struct Activity {
    /// Transactions that programs committed on this node.
    pub commit_count: AtomicU64,
    /// Milliseconds from the last commit on the primary until readers here could see it.
    pub lag_ms: AtomicU64,
    /// Log files that retention removed.
    pub reaped_count: AtomicU64,
    /// Pages that were found damaged.
    pub damaged_count: AtomicU64,
    /// Damaged pages that were restored.
    pub healed_count: AtomicU64,
    /// The size of the database that the last incoming snapshot brings, and how far it has come.
    snapshot_len: AtomicU64,
    snapshot_offset: AtomicU64,
}

impl Activity {
    /// Returns how far the last incoming snapshot has come, and its database's size, in bytes.
    #[must_use]
    pub fn snapshot_progress(&self) -> (u64, u64) {
        let len = self.snapshot_len.load(Ordering::Relaxed);
        (self.snapshot_offset.load(Ordering::Relaxed).min(len), len)
    }

    pub(super) fn set_snapshot_progress(&self, offset: u64, len: u64) {
        self.snapshot_len.store(len, Ordering::Relaxed);
        self.snapshot_offset.store(offset, Ordering::Relaxed);
    }
}
