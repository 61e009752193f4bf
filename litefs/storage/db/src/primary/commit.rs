//! Appends a range of transactions to the log of a primary. Every capture goes through here.

use std::sync::atomic::Ordering;

use litefs_ltx::{Checksum, PageSize, Pgno, Pos, Txid, page_checksum};

use super::forwarded::ForwardedCommit;
use super::keeper::Keeper;
use super::page_buffer::PageList;
use super::writable::LastCommit;
use crate::log::{Older, RecordMeta, WalCursor};
use crate::old_pages::{OldPages, WalFrames};
use crate::range::from_log;
use crate::tap_recorder::{Recorded, Recorder};
use crate::{DbError, Marker, PageChecksums, Primary, Writable, steps};
use litefs_base::clock;
use litefs_base::disk::crash_point;

/// The pages that one or more transactions changed.
pub(super) struct Range<'a> {
    /// Bytes per page.
    pub(super) page_size: PageSize,
    /// Pages the database has afterwards; 0 means dropped.
    pub(super) page_count: u32,
    /// The number of transactions, 1 or more.
    pub(super) tx_count: u64,
    /// The last version of each page, ascending. Excludes the lock page and pages past
    /// `page_count`.
    pub(super) pages: PageList<'a>,
    /// Where the WAL stands after them.
    pub(super) cursor: Option<WalCursor>,
    /// The database is borrowed, so the primary must accept the range first (`primary::forwarded`).
    pub(super) is_forwarded: bool,
}

impl Primary<'_> {
    /// Adds a range to the log and moves the position past it.
    ///
    /// # Errors
    /// The log or the encoder fails. Nothing has changed, and the range can be captured again.
    pub(super) fn commit_range(
        &self,
        inner: &mut Writable,
        range: Range<'_>,
    ) -> Result<(), DbError> {
        let pre = inner.pos;
        let sums: Vec<(Pgno, Checksum)> = range
            .pages
            .iter()
            .map(|(pgno, data)| (*pgno, page_checksum(*pgno, data)))
            .collect();
        // A log has one page size, even after its database was dropped.
        let logged = inner.page_size.or(self.log.end().map(|end| end.page_size));
        if logged.is_some_and(|size| size != range.page_size) && range.page_count > 0 {
            if range.is_forwarded {
                return Err(self.files.not_forwardable("changes the page size"));
            }
            return self.restart_with_page_size(inner, &range, &sums);
        }
        if let Some(keeper) = Keeper::of(self) {
            let changed = sums.iter().map(|(pgno, _)| *pgno);
            keeper.before_range(inner, changed, range.page_count, range.cursor.is_some());
        }
        let post = inner.checksums.total_after(range.page_count, &sums);
        let max_txid = Txid(pre.txid.0 + range.tx_count);
        let meta = RecordMeta {
            epoch: self.status.epoch(),
            min_txid: pre.txid.next(),
            max_txid,
            pre_apply_checksum: pre.post_apply_checksum,
            post_apply_checksum: post,
            timestamp_ms: clock::wall_ms(),
            commit: range.page_count,
            page_size: range.page_size,
            wal: range.cursor,
        };
        let buf = std::mem::take(&mut inner.encoded);
        let encoded = self.history.encode(buf, &meta, range.pages.into_iter())?;
        crash_point(steps::COMMIT_ENCODED);
        if range.is_forwarded {
            inner.forwarded = Some(ForwardedCommit::new(meta, encoded, sums));
            return Ok(());
        }
        let old = OldPages::new(self.files, inner, WalFrames::Captured(self.programs));
        old.keep_delta(&from_log(&meta), &encoded);
        let recorded = self.record_for_feed(inner, &meta, &encoded);
        self.note_epoch(pre.txid, &meta);
        let appended = self.history.append(&meta, &encoded);
        self.history
            .captured_bytes
            .fetch_add(encoded.len() as u64, Ordering::Relaxed);
        inner.encoded = encoded;
        if inner.encoded.capacity() > KEEP_BUFFER {
            inner.encoded = Vec::new();
        }
        appended?;
        crash_point(steps::COMMIT_LOGGED);
        Recorded::add_to_queue(recorded);
        self.advance_to_logged(inner, &meta, &sums);
        Ok(())
    }

    /// Notes the epoch of commits that have taken place here, and that are about to be logged.
    fn note_epoch(&self, after: Txid, meta: &RecordMeta) {
        self.history.note_own(after, meta);
        if self.status.is_borrowed() {
            self.history.note_unaccepted(after, meta);
        }
    }

    /// Records a range that is about to be logged, if a feed of changes reads this database.
    pub(super) fn record_for_feed(
        &self,
        inner: &Writable,
        meta: &RecordMeta,
        ltx: &[u8],
    ) -> Option<Recorded> {
        let frames = WalFrames::Captured(self.programs);
        Some(Recorder::if_tapped(self.status, self.files, inner, frames)?.captured(meta, ltx))
    }

    /// Moves the position, checksums, page count and cursor past a logged range.
    pub(super) fn advance_to_logged(
        &self,
        inner: &mut Writable,
        meta: &RecordMeta,
        sums: &[(Pgno, Checksum)],
    ) {
        inner.advance(meta.pos(), meta.page_size, meta.commit, sums);
        inner.cursor = meta.wal;
        debug_assert_eq!(
            inner.checksums.total(),
            meta.post_apply_checksum,
            "INV-DB-1"
        );
        self.status
            .publish(self.log, inner, None, meta.timestamp_ms);
    }

    /// Resets the log, because LTX allows one page size per history. Replicas get a snapshot.
    fn restart_with_page_size(
        &self,
        inner: &mut Writable,
        range: &Range<'_>,
        sums: &[(Pgno, Checksum)],
    ) -> Result<(), DbError> {
        let mut checksums = PageChecksums::new(range.page_size);
        for (pgno, sum) in sums {
            checksums.set(*pgno, *sum);
        }
        self.restart_at(
            inner,
            range.tx_count,
            checksums,
            range.page_size,
            range.page_count,
            range.cursor,
        )?;
        crash_point(steps::COMMIT_LOGGED);
        Ok(())
    }

    /// Records that the database file is gone.
    ///
    /// # Errors
    /// The log fails.
    pub fn dropped(&self) -> Result<(), DbError> {
        let Some(mut inner) = self.lock_if_writable() else {
            return Ok(());
        };
        if inner.page_count > 0 {
            self.commit_drop(&mut inner)?;
        }
        inner.forget_wal();
        (inner.cursor, inner.stamp) = (None, None);
        // The drop follows the last commit, whether or not that took place.
        let last_commit = std::mem::take(&mut inner.last_commit);
        if matches!(last_commit, LastCommit::InDoubt { .. }) {
            self.files.unmark(Marker::Healing)?;
        }
        Ok(())
    }

    /// Records the drop durably, and closes the files of the log.
    ///
    /// # Errors
    /// The log fails.
    pub fn dropped_for_good(&self) -> Result<(), DbError> {
        self.dropped()?;
        self.history.sync()?;
        self.log.close_files();
        Ok(())
    }

    pub(crate) fn commit_drop(&self, inner: &mut Writable) -> Result<(), DbError> {
        litefs_base::disk::crash_point(steps::DROP_RECORD);
        let page_size = inner.page_size.unwrap_or(PageSize::DEFAULT);
        let range = Range {
            page_size,
            page_count: 0,
            tx_count: 1,
            pages: Vec::new(),
            cursor: None,
            is_forwarded: false,
        };
        self.commit_range(inner, range)?;
        self.forget_replaced(inner)
    }

    /// Resets the log at a state whose changes are too large for a record.
    pub(super) fn restart_at(
        &self,
        inner: &mut Writable,
        tx_count: u64,
        sums: PageChecksums,
        page_size: PageSize,
        page_count: u32,
        cursor: Option<WalCursor>,
    ) -> Result<(), DbError> {
        let pos = Pos {
            txid: Txid(inner.pos.txid.0 + tx_count),
            post_apply_checksum: sums.total(),
        };
        let meta = RecordMeta {
            epoch: self.status.epoch(),
            pre_apply_checksum: inner.pos.post_apply_checksum,
            timestamp_ms: clock::wall_ms(),
            wal: cursor,
            ..RecordMeta::at(pos, page_size, page_count)
        };
        if let Some(keeper) = Keeper::of(self) {
            let changed = inner.checksums.differing_pages(&sums);
            keeper.before_range(inner, changed, page_count, cursor.is_some());
        }
        self.history.spare_for_backup(meta.timestamp_ms);
        self.note_epoch(inner.pos.txid, &meta);
        self.history
            .continue_log(inner.pos.txid, &meta, Older::Remove)?;
        inner.checksums = sums;
        inner.page_size = Some(page_size);
        inner.page_count = page_count;
        inner.cursor = cursor;
        inner.pos = pos;
        self.status
            .publish(self.log, inner, None, meta.timestamp_ms);
        Ok(())
    }
}

/// Buffers larger than this are freed after use, in bytes.
pub(super) const KEEP_BUFFER: usize = 9 << 20;
