//! Drops history that no known replica needs.
//!
//! The log serves replicas that fell behind. If no replica follows, and none was seen within the
//! retention, a fast writer's log only fills the page cache and the disk. Writing that log cost
//! such a program a quarter of its speed (adr/0007). So a log that grows long in a burst is reset
//! at the current position. A replica that joins later gets a delta snapshot, as it would past the
//! retention.

use std::sync::atomic::Ordering;

use crate::history::retention::Cause;
use crate::log::Older;
use crate::{DbError, Maintenance};

impl Maintenance<'_> {
    /// Resets the log in a burst, if no replica needs it. Returns whether it did. The log must be
    /// four segments long, and have grown by two since the last maintenance.
    ///
    /// This does not sync the files. After a power cut they have what SQLite promised, and recovery
    /// captures that.
    ///
    /// # Errors
    /// The disk fails.
    pub fn forget_history(&self) -> Result<bool, DbError> {
        let full = self.node.log_options.segment_bytes * 4;
        let before = self.history.captured_at_maintenance.load(Ordering::Relaxed);
        let is_burst = self.history.captured_bytes() - before > full / 2;
        let is_long = || self.log.len_bytes() >= full;
        if !is_burst || self.history.needed_after(Cause::Burst, None).is_some() || !is_long() {
            return Ok(false);
        }
        // The guard of a killed daemon may fail to save the kernel's cache. Not under `inner`,
        // because a checkpoint holds the file while it waits for that lock.
        self.files.write_back()?;
        let mut inner = self.state.lock();
        if inner.trouble.is_some() || self.log.end_pos() != inner.pos {
            return Ok(false);
        }
        // Save the checksums first, so that the log continues from them after a crash.
        self.persist_locked(&mut inner, false)?;
        self.history.continue_log(
            inner.pos.txid,
            &self.history.meta_here(&inner),
            Older::Remove,
        )?;
        Ok(true)
    }
}
