//! The periodic care of a database's log and memory.

use std::sync::atomic::Ordering;

use ltx::Txid;

use super::retention::{self, Cause, Reader};
use super::{Db, DbError, Inner, log};

/// More bytes of LTX than this between two upkeeps are a burst.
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

/// How soon the upkeep has to look after a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Attention {
    /// Nothing has used it since [`Db::fall_asleep`]. Only its log may expire.
    Asleep,
    /// A thread has taken its lock, and has published no position. A change of the role does that
    /// to all databases.
    Stirred,
    /// It is in use.
    Awake,
}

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

    /// Returns the TXID after which the log's readers need all records. `in_files` is the last
    /// transaction that the files have, if they may be behind.
    pub(super) fn needed_after(&self, cause: Cause, in_files: Option<Txid>) -> Option<Txid> {
        let readers = [
            self.node.history.is_wanted().then_some(Reader::Replicas),
            self.log_readers.slowest().map(Reader::At),
            self.is_borrowed().then_some(Reader::Lender),
            in_files.map(Reader::Files),
        ];
        retention::needed_after(&Vec::from_iter(readers.into_iter().flatten()), cause)
    }

    /// Compacts the log, and with `retain` removes what its limits allow.
    ///
    /// # Errors
    /// The disk fails.
    pub fn maintain_log(&self, retain: bool) -> Result<(), DbError> {
        self.note_ancestors();
        self.note_if_at_rest();
        let pinned = if retain {
            self.needed_after(Cause::Expired, None)
        } else {
            Some(Txid::ZERO)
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

    /// Removes the oldest records until the log keeps a limit, or only its last segment is left.
    ///
    /// # Errors
    /// The disk fails.
    pub fn shorten_log(&self, limit: LogLimit) -> Result<(), DbError> {
        if self.log.len_bytes() <= limit.max_len || self.log.file_count() < 2 {
            return Ok(());
        }
        let in_files = {
            let inner = self.lock();
            let undecided = inner
                .in_doubt()
                .or(inner.pending().map(|commit| commit.before));
            undecided.unwrap_or(inner.pos).txid
        };
        let cause = match limit.is_urgent {
            true => Cause::FullVolume,
            false => Cause::ShortVolume,
        };
        let needed = self.needed_after(cause, Some(in_files));
        self.note_ancestors();
        let sync_files = || self.files.sync().map_err(std::io::Error::other);
        let removed_count = (self.log)
            .shorten(limit.max_len, needed.unwrap_or(in_files), &sync_files)
            .map_err(self.log_error())?;
        let reaped = &self.activity.reaped_count;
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
                .is_expired(crate::base::clock::wall_ms(), end.timestamp_ms)
            || limit.is_some_and(|limit| len > limit.max_len && self.log.file_count() == 1);
        let is_in_files = |inner: &Inner| {
            inner.pos == end.pos()
                && self.log.end_pos() == end.pos()
                && inner.trouble.is_none()
                && !inner.is_damaged()
                && inner.in_doubt().is_none()
                && inner.pending().is_none()
                && self.damaged_count() == 0
                && self.needed_after(Cause::Idle, None).is_none()
                // A commit in a rollback mode may be waiting for a quorum, or for another database.
                && self.files.has_hot_journal().is_ok_and(|is_hot| !is_hot)
        };
        if !is_due || len < log::SMALL_LEN || end.commit == 0 || !is_in_files(&self.lock()) {
            return Ok(());
        }
        // Not under `inner`, because a checkpoint holds the file while it waits for that lock.
        self.files.sync()?;
        let mut inner = self.lock();
        if is_in_files(&inner) {
            self.persist_locked(&mut inner, false)?;
            // The epoch stays that of the last commit, because a takeover compares it.
            let base = log::RecordMeta {
                min_txid: end.max_txid,
                wal: inner.cursor,
                ..end
            };
            self.continue_log(end.max_txid, &base, log::Older::Remove)?;
            self.activity.reaped_count.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Lets the upkeep pass this database over, if it is still at `pos`, is synced, and no program
    /// has it open.
    pub fn fall_asleep(&self, pos: ltx::Pos) {
        if self.handles_in_mount() > 0 || self.old_file.lock().is_some() {
            return;
        }
        let Some(inner) = self.inner.try_lock() else {
            return;
        };
        let is_done = inner.pos == pos
            && inner.page_count > 0
            && inner.trouble.is_none()
            && !inner.has_readers()
            && !super::write_access::grant::is_unsynced(&inner)
            && self.log.is_synced()
            && !self.log.is_broken();
        if is_done {
            (self.attention).store(Attention::Asleep as u8, Ordering::Release);
        }
    }

    /// Returns how soon the upkeep has to look after this database.
    #[must_use]
    pub fn attention(&self) -> Attention {
        let all = [Attention::Asleep, Attention::Stirred, Attention::Awake];
        all[usize::from(self.attention.load(Ordering::Acquire))]
    }

    /// Makes each round of the upkeep look after this database, until it falls asleep.
    pub fn wake(&self) {
        (self.attention).store(Attention::Awake as u8, Ordering::Release);
    }

    pub(super) fn stir(&self) {
        (self.attention).fetch_max(Attention::Stirred as u8, Ordering::AcqRel);
    }

    /// Frees the buffers and the cached records.
    pub fn release_buffers(&self) {
        self.log.free_cache();
        if let Some(mut inner) = self.inner.try_lock() {
            inner.frames = Vec::new();
            inner.encoded = Vec::new();
            if let Some(wal) = inner.replica_wal() {
                wal.release_buffer();
            }
        }
    }
}
