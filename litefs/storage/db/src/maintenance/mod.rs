//! The periodic care of a database's log and memory.
//!
//! | module | job |
//! |---|---|
//! | this one | repairs, compacts and shortens the log |
//! | `burst` | resets a log that no replica needs |
//! | `saved_state` | saves the position and the page checksums for the next start |
//! | `untouched` | remembers the files of an idle database |

mod burst;
pub(super) mod saved_state;
mod untouched;

use std::sync::atomic::Ordering;

use litefs_ltx::Txid;

use crate::history::retention::Cause;
use crate::log::{self, Log};
use crate::replica::readers::Serving;
use crate::status::Attention;
use crate::{
    Damage, DbError, DbFiles, DbPaths, History, Inner, NodeContext, Primary, ReadOnly, Replica,
    State, Status,
};
use litefs_base::DbName;

/// More bytes of LTX than this between two rounds of maintenance are a burst.
const BURST_BYTES: u64 = 8 << 20;
/// Full segments that may wait for the end of a burst.
const BURST_SEGMENTS: usize = 32;

/// How long each log may be while the volume is short of space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogLimit {
    /// Bytes.
    pub max_len: u64,
    /// Records go even if an outgoing snapshot needs them. That snapshot then begins again.
    pub is_urgent: bool,
}

/// Performs the periodic maintenance of one database, whether it is writable or read-only.
pub struct Maintenance<'a> {
    pub(super) name: &'a DbName,
    pub(super) paths: &'a DbPaths,
    pub(super) node: &'a NodeContext,
    pub(super) files: &'a DbFiles,
    pub(super) log: &'a Log,
    pub(super) history: &'a History,
    pub(super) status: &'a Status,
    pub(super) damage: &'a Damage,
    pub(super) state: &'a State,
    pub(super) primary: Primary<'a>,
    pub(super) replica: Replica<'a>,
}

impl Maintenance<'_> {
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
        let mut inner = self.state.lock();
        for finding in self.log.reopen().map_err(self.files.log_error())? {
            tracing::warn!(db = %self.name, ?finding, "log was opened again");
        }
        let end = self.log.end_pos();
        if let Some(inner) = inner.read_only()
            && inner.hidden_pos().is_some_and(|pos| pos != end)
        {
            inner.hidden = None; // the primary sends it again
            self.replica.publish_hidden(inner);
        }
        // A replica logs first, and applies the missing records later.
        let is_ahead = !self.status.is_writable() && end.txid > inner.pos.txid;
        if end != inner.pos && !is_ahead {
            // The files must be durable before the log drops its records.
            self.files.sync_contents()?;
            self.history
                .restart_log(&self.history.meta_here(&inner), log::Older::Quarantine)?;
            tracing::warn!(db = %self.name, pos = %inner.pos, "log lost records and is reset; replicas that are behind get a snapshot");
        }
        Ok(true)
    }

    /// Compacts the log, and with `retain` removes what its limits allow.
    ///
    /// # Errors
    /// The disk fails.
    pub fn maintain_log(&self, retain: bool) -> Result<(), DbError> {
        self.history.note_ancestors();
        self.note_if_at_rest();
        let pinned = if retain {
            self.history.needed_after(Cause::Expired, None)
        } else {
            Some(Txid::ZERO)
        };
        let compact = |files: &[&[u8]]| litefs_ltx::compact(files);
        let captured = self.history.captured_bytes();
        let before = self
            .history
            .captured_at_maintenance
            .swap(captured, Ordering::Relaxed);
        let is_burst = captured - before > BURST_BYTES;
        self.log
            .leave_segments(if is_burst { BURST_SEGMENTS } else { 0 });
        self.log.compact_up_to(self.history.compactable_upto());
        // Only the files have the pages of records that the log removes.
        let sync_files = || self.files.sync().map_err(std::io::Error::other);
        let done = self
            .log
            .maintain(litefs_base::clock::wall_ms(), &compact, pinned, &sync_files)
            .map_err(self.files.log_error())?;
        for finding in &done.findings {
            tracing::warn!(db = %self.name, ?finding, "a damaged file of the log is set aside; a replica that needs it gets a snapshot");
        }
        let reaped = &self.status.activity.reaped_count;
        reaped.fetch_add(done.removed.into(), Ordering::Relaxed);
        Ok(())
    }

    /// Removes the oldest records until the log keeps a limit, or only its last segment is left.
    ///
    /// # Errors
    /// The disk fails.
    pub fn shorten_log(&self, limit: LogLimit) -> Result<(), DbError> {
        if self.log.len_bytes() <= limit.max_len || self.log.file_count() < 2 {
            return Ok(());
        }
        let in_files = {
            let inner = self.state.lock();
            let undecided = inner
                .in_doubt()
                .or(inner.pending().map(|commit| commit.before));
            undecided.unwrap_or(inner.pos).txid
        };
        let cause = match limit.is_urgent {
            true => Cause::FullVolume,
            false => Cause::ShortVolume,
        };
        let needed = self.history.needed_after(cause, Some(in_files));
        self.history.note_ancestors();
        let sync_files = || self.files.sync().map_err(std::io::Error::other);
        let removed_count = (self.log)
            .shorten(limit.max_len, needed.unwrap_or(in_files), &sync_files)
            .map_err(self.files.log_error())?;
        let reaped = &self.status.activity.reaped_count;
        reaped.fetch_add(removed_count.into(), Ordering::Relaxed);
        Ok(())
    }

    /// Resets the log of an idle database if it is over a limit, or with `by_age` if its last record
    /// has expired. Retention alone would leave the last segment.
    ///
    /// # Errors
    /// The disk fails.
    pub fn expire_idle_log(&self, by_age: bool, limit: Option<LogLimit>) -> Result<(), DbError> {
        let (len, Some(end)) = (self.log.len_bytes(), self.log.end()) else {
            return Ok(());
        };
        let is_due = by_age
            && self
                .log
                .is_expired(litefs_base::clock::wall_ms(), end.timestamp_ms)
            || limit.is_some_and(|limit| len > limit.max_len && self.log.file_count() == 1);
        let is_in_files = |inner: &Inner| {
            inner.pos == end.pos()
                && self.log.end_pos() == end.pos()
                && inner.trouble.is_none()
                && !inner.is_damaged()
                && inner.in_doubt().is_none()
                && inner.pending().is_none()
                && self.damage.damaged_count() == 0
                && self.history.needed_after(Cause::Idle, None).is_none()
                // A commit in a rollback mode may be waiting for a quorum, or for another database.
                && self.files.has_hot_journal().is_ok_and(|is_hot| !is_hot)
        };
        if !is_due || len < log::SMALL_LEN || end.commit == 0 || !is_in_files(&self.state.lock()) {
            return Ok(());
        }
        // Not under `inner`, because a checkpoint holds the file while it waits for that lock.
        self.files.sync()?;
        let mut inner = self.state.lock();
        if is_in_files(&inner) {
            self.persist_locked(&mut inner, false)?;
            // The epoch stays that of the last commit, because a takeover compares it.
            let base = log::RecordMeta {
                min_txid: end.max_txid,
                wal: inner.cursor,
                ..end
            };
            self.history
                .continue_log(end.max_txid, &base, log::Older::Remove)?;
            self.status
                .activity
                .reaped_count
                .fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Lets the maintenance pass this database over, if it is still at `pos` and is synced. A
    /// replica that serves no reader any more has yet to close it.
    pub fn fall_asleep(&self, pos: litefs_ltx::Pos) {
        if self.replica.reader_state.old_file.lock().is_some() {
            return;
        }
        let is_open = self.replica.handles_in_mount() > 0;
        let Some(inner) = self.state.try_lock() else {
            return;
        };
        let is_done = inner.pos == pos
            && inner.page_count > 0
            && inner.trouble.is_none()
            && (is_open || !inner.has_readers())
            && !inner.as_read_only().is_some_and(ReadOnly::is_unsynced)
            && self.log.is_synced()
            && !self.log.is_broken();
        if is_done {
            self.status.set_attention(Attention::Asleep);
        }
    }

    /// Lets programs read an empty file, if the primary has no pages either (INV-ROLE-4).
    pub fn show_empty(&self) {
        if self.replica.serving() == Serving::EmptyFile
            && (self.node.hooks.emptiness).is_confirmed(self.name, std::time::Instant::now())
            && let Some(inner) = self.state.try_lock()
            && let Some(inner) = inner.as_read_only()
        {
            inner.readers.admit_to_empty(self.log);
        }
    }

    /// Frees the buffers and the cached records.
    pub fn release_buffers(&self) {
        self.log.free_cache();
        if let Some(mut inner) = self.state.try_lock() {
            if let Ok(inner) = inner.writable() {
                inner.frames = Vec::new();
            }
            inner.encoded = Vec::new();
            if let Some(wal) = inner.replica_wal() {
                wal.release_buffer();
            }
        }
    }

    /// Writes the note, if the file alone has the position. Does not wait for a busy database.
    fn note_if_at_rest(&self) {
        let Some(inner) = self.state.try_lock().filter(|_| self.status.is_writable()) else {
            return;
        };
        let now = inner.stamp.map(|stamp| (inner.pos, stamp));
        let is_new = now != self.damage.known.lock().at_rest;
        if is_new && !self.files.has_wal_bytes() {
            self.damage.note_at_rest(&inner);
        }
        self.damage.known.lock().at_rest = now;
    }

    /// Learns that the start has synced the whole volume. Nothing has written since that began.
    pub fn volume_synced(&self) {
        let mut inner = self.state.lock();
        self.log.volume_synced();
        self.status.set_attention(Attention::Stirred);
        if let Some(inner) = inner.read_only() {
            inner.synced = Some(inner.pos);
        }
    }

    /// Syncs log and files, in place of a sync of the volume that has failed.
    pub fn sync_alone(&self) -> Result<(), DbError> {
        self.history.sync().and_then(|()| self.files.sync())
    }
}
