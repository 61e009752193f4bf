//! WAL transactions whose frames are too many to hold in memory. The log gets the last version of
//! each page, unless those are too large for it too:
//!
//! ```text
//! last write of the commit frame ─▶ log reset ─▶ WAL, synced ─▶ snapshots ─▶ quorum ─▶ reply
//!                                                                  └─▶ not in time: undone
//! ```
//! Other nodes get such a transaction as a snapshot, which is read from the files. So the commit
//! frame of a pending commit is in the WAL before other nodes have the transaction. Readers follow
//! the wal-index and do not see it. Recovery does see it, and does not know its outcome.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;

use litefs_ltx::{PageSize, Pgno, Pos, page_checksum};
use litefs_sqlite_format::page_sum;
use litefs_sqlite_format::wal::{
    WAL_FRAME_HEADER_LEN as FRAME_HEADER_LEN, WAL_HEADER_LEN, WalHeader, frame_offset, page_offset,
};

use super::completion::Completed;
use super::frames::Frames;
use super::full_scan::MAX_RANGE_LEN;
use super::page_buffer::PageBuffer;
use super::pending::refuse_if_signed;
use super::scan::{Commit, Scan};
use super::wal::{READ_LEN, Step};
use crate::log::WalCursor;
use crate::{DbError, PageChecksums, Primary, Writable, steps};
use litefs_base::disk::crash_point;
use litefs_base::files::read_padded;

/// Where a frame's header has its salts.
const SALTS_OFFSET: u64 = 8;

/// The state needed to undo a commit that is in the WAL before other nodes have it.
#[derive(Debug)]
pub(crate) struct OversizedUndo {
    /// The position after the commit.
    pub(crate) end: Pos,
    /// The offset of the commit frame in the WAL, and its salts.
    commit_frame: u64,
    salts: [u32; 2],
    before: Pos,
    checksums: PageChecksums,
    page_size: PageSize,
    page_count: u32,
    cursor: Option<WalCursor>,
}

impl Primary<'_> {
    /// Captures a transaction that is too large to be held in memory.
    pub(super) fn read_oversized(
        &self,
        inner: &mut Writable,
        wal: &File,
        mut scan: Scan<'_>,
    ) -> Result<Step, DbError> {
        let frames = Frames::in_file(wal);
        self.scan_oversized(&frames, &mut scan, None)?;
        match scan.commit {
            Some(commit) => self.commit_oversized(inner, &frames, &scan, &commit),
            // The transaction is under way, or was rolled back.
            None => (scan.check(self.status, self.files, wal)).map(|()| Step::Done),
        }
    }

    /// Continues a scan in pieces, up to the first commit or to the frame `until`.
    pub(super) fn scan_oversized(
        &self,
        frames: &Frames<'_>,
        scan: &mut Scan<'_>,
        until: Option<u32>,
    ) -> Result<(), DbError> {
        let page_size = scan.header.page_size;
        let frame_len = FRAME_HEADER_LEN + page_size.len();
        let mut piece = vec![0; READ_LEN.next_multiple_of(frame_len)];
        while until.is_some() || scan.commit.is_none() {
            let seen = u32::try_from(scan.pgnos.len()).unwrap_or(u32::MAX);
            let seen = scan.start.frame_no.saturating_add(seen);
            let left = until
                .or(scan.last)
                .map_or(usize::MAX, |last| last.saturating_sub(seen) as usize);
            let wanted = piece.len().min(left.saturating_mul(frame_len));
            let n = frames
                .read(&mut piece[..wanted], frame_offset(page_size, seen + 1))
                .map_err(DbError::io("read", &self.paths.wal))?;
            let whole = n - n % frame_len;
            if !scan.take(&piece[..whole]) || whole < piece.len() {
                break;
            }
        }
        Ok(())
    }

    /// Logs the last version of each page. If those are still too large for a range, resets the log
    /// after them.
    pub(super) fn commit_oversized(
        &self,
        inner: &mut Writable,
        frames: &Frames<'_>,
        scan: &Scan<'_>,
        commit: &Commit,
    ) -> Result<Step, DbError> {
        let page_size = scan.header.page_size;
        let latest: BTreeMap<Pgno, u32> = scan.pgnos[..commit.frame_count]
            .iter()
            .copied()
            .zip(scan.start.frame_no + 1..)
            .filter(|(p, _)| p.get() <= commit.page_count && *p != page_size.lock_pgno())
            .collect();
        let has_page_sums = self.has_page_sums(inner);
        let read = |frame_no: u32, page: &mut [u8]| {
            let at = page_offset(page_size, frame_no);
            (frames.read(page, at)).map_err(DbError::io("read", &self.paths.wal))?;
            if has_page_sums {
                page_sum::put(page);
            }
            Ok::<(), DbError>(())
        };
        let mut page = vec![0; page_size.len()];
        if latest.len() * page_size.len() <= self.max_range_len(scan.ends_unsigned) {
            let mut pages = PageBuffer::default();
            for (pgno, frame_no) in latest {
                read(frame_no, &mut page)?;
                pages.push(pgno, &page);
            }
            return self.commit_pages(inner, page_size, commit, pages.into_pages());
        }
        let (mut sums, known) = if inner.page_size == Some(page_size) {
            (inner.checksums.clone(), inner.page_count)
        } else {
            (PageChecksums::new(page_size), 0)
        };
        sums.truncate(commit.page_count);
        let grown = (known + 1..=commit.page_count).filter_map(Pgno::new);
        let grown = grown.filter(|p| *p != page_size.lock_pgno() && !latest.contains_key(p));
        let main = File::open(&self.paths.main).map_err(DbError::io("open", &self.paths.main))?;
        for pgno in grown {
            read_padded(&main, &mut page, page_size.offset(pgno))
                .map_err(DbError::io("read", &self.paths.main))?;
            sums.set(pgno, page_checksum(pgno, &page));
        }
        for (pgno, frame_no) in &latest {
            read(*frame_no, &mut page)?;
            sums.set(*pgno, page_checksum(*pgno, &page));
        }
        let cursor = Some(commit.cursor);
        self.restart_at(inner, 1, sums, page_size, commit.page_count, cursor)?;
        Ok(Step::More)
    }

    /// Like [`log_pending_commit`](Self::log_pending_commit), but scans the frames in pieces
    /// because the commit is too large for memory.
    pub(super) fn log_oversized_commit(
        &self,
        inner: &mut Writable,
        frames: &Frames<'_>,
        mut scan: Scan<'_>,
        Completed { first, last, .. }: Completed,
    ) -> Result<Option<Pos>, DbError> {
        if self.status.is_borrowed() {
            return Err(self.files.not_forwardable("is too large"));
        }
        if !self.node.is_primary() {
            return Err(DbError::WritesRevoked);
        }
        self.scan_oversized(frames, &mut scan, Some(last))?;
        let Some(commit) = scan.commit.filter(|c| c.cursor.frame_no == last) else {
            return refuse_if_signed(self, &scan);
        };
        if scan.ends_unsigned {
            return Err(DbError::TooLarge {
                limit_mib: MAX_RANGE_LEN >> 20,
                path: self.paths.main.clone(),
            });
        }
        let page_size = scan.header.page_size;
        let undo = OversizedUndo {
            end: inner.pos,
            commit_frame: frame_offset(page_size, first),
            salts: [commit.cursor.salt1, commit.cursor.salt2],
            before: inner.pos,
            checksums: inner.checksums.clone(),
            page_size: inner.page_size.unwrap_or(page_size),
            page_count: inner.page_count,
            cursor: inner.cursor,
        };
        let before = inner.pos;
        // The log is about to drop acknowledged commits, so the files must have them durably.
        self.files.sync()?;
        self.commit_oversized(inner, frames, &scan, &commit)?;
        self.programs.wal_writes.lock().end_transaction();
        crash_point(steps::role::LARGE_LOGGED);
        self.expect_to_be_shown(inner, scan.start.frame_no, commit.cursor, before);
        let end = inner.pos;
        inner.oversized = Some(OversizedUndo { end, ..undo });
        // Write and sync the frame now. The log could not restore this commit after a power cut.
        let (offset, data) = frames.coming;
        let written = (OpenOptions::new().write(true).open(&self.paths.wal))
            .and_then(|wal| {
                self.node
                    .disk
                    .write_all_at(steps::role::PENDING_WRITE, &wal, data, offset)
            })
            .map_err(DbError::io("write", &self.paths.wal))
            .and_then(|()| self.files.sync());
        if let Err(error) = written {
            self.doubt_pending(inner);
            return Err(error);
        }
        crash_point(steps::role::LARGE_WRITTEN);
        Ok(Some(before))
    }

    /// Removes an oversized commit in doubt from the WAL. Its program is rolling back or has ended.
    /// If the log lacks the commit too, a new transaction restores the state before it.
    pub(super) fn take_back(&self, inner: &mut Writable) {
        let undo = inner.oversized.take();
        let Some(undo) = undo.filter(|undo| undo.end == inner.pos) else {
            return;
        };
        match self.invalidate_frame(&undo) {
            Ok(true) => {}
            Ok(false) => {
                // Another program found the commit and checkpointed it.
                inner.trouble = Some("the WAL of a commit in doubt was replaced".into());
                return;
            }
            Err(error) => tracing::error!(
                db = %self.name, %error,
                "a refused commit stays in the WAL: it may reappear after a crash"
            ),
        }
        if self.log.base() <= undo.before.txid {
            return;
        }
        crash_point(steps::role::LARGE_TAKEN_BACK);
        let OversizedUndo {
            checksums,
            page_size,
            page_count,
            cursor,
            ..
        } = undo;
        if let Err(error) = self.restart_at(inner, 1, checksums, page_size, page_count, cursor) {
            tracing::error!(db = %self.name, error = litefs_base::chain(&error), "cannot undo a refused commit: all pages will be compared");
            inner.trouble = Some("a commit was taken back".into());
        }
    }

    /// Invalidates the salts of a commit frame. Returns whether the frame was there. The file keeps
    /// its length, which programs may have read.
    fn invalidate_frame(&self, undo: &OversizedUndo) -> std::io::Result<bool> {
        let at = undo.commit_frame + SALTS_OFFSET;
        let mut how = OpenOptions::new();
        let wal = how.read(true).write(true).open(&self.paths.wal)?;
        let (mut head, mut salts) = ([0; WAL_HEADER_LEN], [0; 8]);
        wal.read_exact_at(&mut head, 0)?;
        wal.read_exact_at(&mut salts, at)?;
        let wanted = undo.salts.map(u32::to_be_bytes).concat();
        let of_wal = WalHeader::decode(&head).map(|header| [header.salts.0, header.salts.1]);
        if salts[..] != wanted[..] || of_wal.ok() != Some(undo.salts) {
            return Ok(false);
        }
        let (disk, step) = (&self.node.disk, steps::role::PENDING_UNDO);
        disk.write_all_at(step, &wal, &salts.map(|byte| !byte), at)?;
        disk.sync_data(step, &wal)?;
        Ok(true)
    }
}
