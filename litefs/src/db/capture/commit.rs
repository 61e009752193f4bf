//! Appends a range of transactions to the log of a primary. Every capture goes through here.

use std::ops::Deref;
use std::sync::atomic::Ordering;

use ltx::{Checksum, Encoder, Header, HeaderFlags, PageSize, Pgno, Pos, Txid, page_checksum};

use super::page_buffer::PageList;
use crate::base::clock;
use crate::base::disk::crash_point;
use crate::db::log::{RecordMeta, WalCursor};
use crate::db::write_access::loan::ForwardedCommit;
use crate::db::{Db, DbError, Inner, steps};

/// The pages that one or more transactions changed.
pub(in crate::db) struct Range<'a> {
    /// Bytes per page.
    pub(in crate::db) page_size: PageSize,
    /// Pages the database has afterwards; 0 means dropped.
    pub(in crate::db) page_count: u32,
    /// The number of transactions, 1 or more.
    pub(in crate::db) tx_count: u64,
    /// The last version of each page, ascending. Excludes the lock page and pages past
    /// `page_count`.
    pub(in crate::db) pages: PageList<'a>,
    /// Where the WAL stands after them.
    pub(in crate::db) cursor: Option<WalCursor>,
    /// The database is borrowed, so the primary must accept the range first (`write_access::loan`).
    pub(in crate::db) is_forwarded: bool,
}

impl Db {
    /// Adds a range to the log and moves the position past it.
    ///
    /// # Errors
    /// The log or the encoder fails. Nothing has changed, and the range can be captured again.
    pub(in crate::db) fn commit_range(
        &self,
        inner: &mut Inner,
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
                return Err(self.not_forwardable("changes the page size"));
            }
            return self.restart_with_page_size(inner, &range, &sums);
        }
        let post = inner.checksums.total_after(range.page_count, &sums);
        let max_txid = Txid(pre.txid.0 + range.tx_count);
        let meta = RecordMeta {
            epoch: self.epoch(),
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
        let encoded = self.encode(buf, &meta, range.pages.into_iter())?;
        crash_point(steps::COMMIT_ENCODED);
        if range.is_forwarded {
            inner.writable()?.forwarded = Some(ForwardedCommit::new(meta, encoded, sums));
            return Ok(());
        }
        self.keep_delta(inner, &crate::db::record_from_log(&meta), &encoded);
        let appended = self.log.append(&meta, &encoded).map_err(self.log_error());
        self.captured_bytes
            .fetch_add(encoded.len() as u64, Ordering::Relaxed);
        inner.encoded = encoded;
        if inner.encoded.capacity() > KEEP_BUFFER {
            inner.encoded = Vec::new();
        }
        appended?;
        crash_point(steps::COMMIT_LOGGED);
        self.advance_to_logged(inner, &meta, &sums);
        Ok(())
    }

    /// Moves the position, checksums, page count and cursor past a logged range.
    pub(in crate::db) fn advance_to_logged(
        &self,
        inner: &mut Inner,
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
        self.publish(inner, meta.timestamp_ms);
    }

    /// Resets the log, because LTX allows one page size per history. Replicas get a snapshot.
    fn restart_with_page_size(
        &self,
        inner: &mut Inner,
        range: &Range<'_>,
        sums: &[(Pgno, Checksum)],
    ) -> Result<(), DbError> {
        let mut checksums = crate::db::page_checksums::PageChecksums::new(range.page_size);
        for (pgno, sum) in sums {
            checksums.set(*pgno, *sum);
        }
        let pos = Pos {
            txid: Txid(inner.pos.txid.0 + range.tx_count),
            post_apply_checksum: checksums.total(),
        };
        let meta = RecordMeta {
            epoch: self.epoch(),
            min_txid: pos.txid,
            max_txid: pos.txid,
            pre_apply_checksum: inner.pos.post_apply_checksum,
            post_apply_checksum: pos.post_apply_checksum,
            timestamp_ms: clock::wall_ms(),
            commit: range.page_count,
            page_size: range.page_size,
            wal: range.cursor,
        };
        self.continue_log(inner.pos.txid, &meta, crate::db::log::Older::Remove)?;
        crash_point(steps::COMMIT_LOGGED);
        inner.checksums = checksums;
        inner.page_size = Some(range.page_size);
        inner.page_count = range.page_count;
        inner.cursor = range.cursor;
        inner.pos = pos;
        self.publish(inner, meta.timestamp_ms);
        Ok(())
    }

    pub(in crate::db) fn encode(
        &self,
        mut buf: Vec<u8>,
        meta: &RecordMeta,
        pages: impl ExactSizeIterator<Item = (Pgno, impl Deref<Target = [u8]>)>,
    ) -> Result<Vec<u8>, DbError> {
        let header = Header {
            flags: HeaderFlags::TRACKED,
            page_size: meta.page_size,
            commit: meta.commit,
            min_txid: meta.min_txid,
            max_txid: meta.max_txid,
            timestamp_ms: meta.timestamp_ms,
            pre_apply_checksum: (meta.min_txid.0 > 1).then_some(meta.pre_apply_checksum),
            wal_offset: 0,
            wal_size: 0,
            // The log's own record holds the WAL cursor.
            wal_salt1: 0,
            wal_salt2: 0,
            node_id: self.node.node_id,
        };
        // A buffer that grows leaves its smaller selves behind in the allocator.
        buf.clear();
        buf.reserve(pages.len() * (meta.page_size.len() / 32 * 35));
        let mut encoder = Encoder::new(header, buf).map_err(self.ltx_error())?;
        let travels_far = self.is_borrowed() && self.node.packed.is_wanted();
        if !travels_far && (meta.wal.is_none() || pages.len() > COMPRESS_PAGES) {
            // Skip compression, because a program is waiting. It waits at each commit in a rollback
            // mode, and at each checkpoint when it writes at full speed.
            encoder = encoder.stored();
        }
        for (pgno, data) in pages {
            encoder.page(pgno, &data).map_err(self.ltx_error())?;
        }
        encoder
            .finish(Some(meta.post_apply_checksum))
            .map_err(self.ltx_error())
    }
}

/// Ranges of more pages are stored uncompressed. Compaction may compress them.
const COMPRESS_PAGES: usize = 16;

/// Buffers larger than this are freed after use, in bytes.
pub(in crate::db) const KEEP_BUFFER: usize = 9 << 20;
