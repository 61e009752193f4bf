//! The periodic care of a database's log and memory.

use std::sync::atomic::Ordering;

use super::{Db, DbError, log};

/// More bytes of LTX than this between two upkeeps are a burst.
const BURST_BYTES: u64 = 8 << 20;
/// Full segments that may wait for the end of a burst.
const BURST_SEGMENTS: usize = 32;

impl Db {
    /// Syncs the log, if it has grown since the last sync.
    ///
    /// # Errors
    /// The disk fails. The log then refuses records until [`repair_log`](Db::repair_log).
    pub fn sync_log(&self) -> Result<(), DbError> {
        self.log.sync().map(drop).map_err(self.log_error())
    }

    /// Reopens a log whose sync failed. Returns whether that was needed.
    ///
    /// If records are lost, the log is reset to the current position. The files still have their
    /// pages.
    ///
    /// # Errors
    /// The disk fails. Try again later.
    pub fn repair_log(&self) -> Result<bool, DbError> {
        if !self.log.is_broken() {
            return Ok(false);
        }
        let mut inner = self.lock();
        for finding in self.log.reopen().map_err(self.log_error())? {
            tracing::warn!(db = %self.name, ?finding, "log was opened again");
        }
        let end = self.log.end_pos();
        if inner.unconfirmed_pos().is_some_and(|pos| pos != end) {
            inner.take_unconfirmed(); // the primary sends it again
            self.publish_unconfirmed(&inner);
        }
        // A replica logs first, and applies the missing records later.
        let is_ahead = !self.is_writable() && end.txid > inner.pos.txid;
        if end != inner.pos && !is_ahead {
            // The files must be durable before the log drops its records.
            self.files.sync_contents()?;
            self.log
                .restart(&self.meta_here(&inner), log::Older::Quarantine)
                .map_err(self.log_error())?;
            tracing::warn!(db = %self.name, pos = %inner.pos, "log lost records and is reset; replicas that are behind get a snapshot");
        }
        Ok(true)
    }

    /// Compacts the log, and with `retain` removes what its limits allow.
    ///
    /// # Errors
    /// The disk fails.
    pub fn maintain_log(&self, retain: bool) -> Result<(), DbError> {
        self.note_ancestors();
        self.note_if_at_rest();
        let pinned = if retain {
            self.pinned()
        } else {
            Some(ltx::Txid::ZERO)
        };
        let compact = |files: &[&[u8]]| ltx::compact(files);
        let captured = self.captured_bytes();
        let before = self.captured_at_upkeep.swap(captured, Ordering::Relaxed);
        let is_burst = captured - before > BURST_BYTES;
        self.log
            .leave_segments(if is_burst { BURST_SEGMENTS } else { 0 });
        // Only the files have the pages of records that the log removes.
        let sync_files = || self.files.sync().map_err(std::io::Error::other);
        let done = self
            .log
            .maintain(crate::base::clock::wall_ms(), &compact, pinned, &sync_files)
            .map_err(self.log_error())?;
        let reaped = &self.activity.reaped_count;
        reaped.fetch_add(done.removed.into(), Ordering::Relaxed);
        Ok(())
    }

    /// Frees the buffers of an idle database.
    pub fn release_buffers(&self) {
        if let Some(mut inner) = self.inner.try_lock() {
            inner.frames = Vec::new();
            inner.encoded = Vec::new();
            if let Some(wal) = inner.replica_wal() {
                wal.release_buffer();
            }
        }
    }
}
