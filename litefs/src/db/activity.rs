//! What a database reports about its transactions, for events and metrics.

use std::sync::atomic::{AtomicU64, Ordering};

use super::{Db, Published};
use crate::base::DbName;

/// Receives each new position of a database, in order, under the database's lock. Must not block.
pub type OnPosition = Box<dyn Fn(&DbName, &Published) + Send + Sync>;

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

impl Db {
    /// Returns the counters.
    #[must_use]
    pub fn activity(&self) -> &Activity {
        &self.activity
    }

    /// Reports a step from one published state to the next, if it is a transaction.
    pub(super) fn report(&self, before: &Published, now: &Published) {
        // The hook is set once the databases are open, so recovered positions are not reported.
        let Some(on_position) = self.node.hooks.on_position.get() else {
            return;
        };
        if now.pos == before.pos || now.page_count == 0 && before.page_count == 0 {
            return;
        }
        let (commits, lag_ms) = match self.is_writable() {
            true => (now.pos.txid.0.saturating_sub(before.pos.txid.0), 0),
            false => (
                0,
                crate::base::clock::wall_ms().saturating_sub(now.timestamp_ms),
            ),
        };
        let Activity {
            commit_count,
            lag_ms: lag,
            ..
        } = &self.activity;
        commit_count.fetch_add(commits, Ordering::Relaxed);
        (self.node.role.commit_count).fetch_add(commits, Ordering::AcqRel);
        lag.store(lag_ms.try_into().unwrap_or(0), Ordering::Relaxed);
        on_position(&self.name, now);
    }
}
