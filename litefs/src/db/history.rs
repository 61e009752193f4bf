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
use super::retention::Cause;
use super::{Db, DbError, Inner};

impl Db {
    /// Resets the log in a burst, if no replica needs it. Returns whether it did. The log must be
    /// four segments long, and have grown by two since the last upkeep.
    ///
    /// This does not sync the files. After a power cut they have what SQLite promised, and recovery
    /// captures that.
    ///
    /// # Errors
    /// The disk fails.
    pub fn forget_history(&self) -> Result<bool, DbError> {
        let full = self.node.log_options.segment_bytes * 4;
        let before = self.captured_at_upkeep.load(Ordering::Relaxed);
        let is_burst = self.captured_bytes() - before > full / 2;
        let is_long = || self.log.len_bytes() >= full;
        if !is_burst || self.needed_after(Cause::Burst, None).is_some() || !is_long() {
            return Ok(false);
        }
        // The guard of a killed daemon may fail to save the kernel's cache. Not under `inner`,
        // because a checkpoint holds the file while it waits for that lock.
        self.files.write_back()?;
        let mut inner = self.lock();
        if inner.trouble.is_some() || self.log.end_pos() != inner.pos {
            return Ok(false);
        }
        // Save the checksums first, so that the log continues from them after a crash.
        self.persist_locked(&mut inner, false)?;
        self.continue_log(inner.pos.txid, &self.meta_here(&inner), Older::Remove)?;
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
