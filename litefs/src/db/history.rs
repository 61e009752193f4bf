//! Drops history that no known replica needs.
//!
//! The log serves replicas that fell behind. If no replica follows, and none was seen within the
//! retention, a fast writer's log only fills the page cache and the disk. Writing that log cost
//! such a program a quarter of its speed (adr/0007). So a log that grows long in a burst is reset
//! at the current position. A replica that joins later gets a delta snapshot, as it would past the
//! retention.

use std::sync::atomic::Ordering;

use ltx::PageSize;

use super::log::{Older, RecordMeta};
use super::{Db, DbError, Inner};

impl Db {
    /// Begins the log anew if it has grown to a segment, by half of one since the last upkeep, and nobody wants what is
    /// in it. Returns whether it did.
    ///
    /// The files are not synced for that: after a power cut they are what SQLite promised, and captured as such.
    ///
    /// # Errors
    /// Disk.
    pub fn forget_history(&self) -> Result<bool, DbError> {
        let full = self.node.log_options.segment_bytes;
        let before = self.captured_at_upkeep.load(Ordering::Relaxed);
        let is_burst = self.captured_bytes() - before > full / 2;
        let is_long = || self.log.len_bytes() >= full;
        // The primary may not have it yet.
        let is_pinned = || !self.pins.lock().is_empty() || self.is_borrowed();
        if !is_burst || self.node.history.is_wanted() || !is_long() || is_pinned() {
            return Ok(false);
        }
        let mut inner = self.lock();
        if inner.trouble.is_some() || self.log.end_pos() != inner.pos {
            return Ok(false);
        }
        // First, so that a start after a crash finds checksums that the log leads on from.
        self.persist_locked(&mut inner, false)?;
        self.log
            .restart(&self.meta_here(&inner), Older::Remove)
            .map_err(self.log_error())?;
        Ok(true)
    }

    /// Describes a log that begins at the present position.
    pub(super) fn meta_here(&self, inner: &Inner) -> RecordMeta {
        RecordMeta {
            epoch: self.node.role.epoch.load(Ordering::Acquire),
            min_txid: inner.pos.txid,
            max_txid: inner.pos.txid,
            pre_apply_checksum: inner.pos.post_apply_checksum,
            post_apply_checksum: inner.pos.post_apply_checksum,
            timestamp_ms: self.published.lock().timestamp_ms,
            commit: inner.page_count,
            page_size: inner.page_size.unwrap_or(PageSize::DEFAULT),
            wal: inner.cursor,
        }
    }
}
