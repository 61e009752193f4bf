//! Pending commits: litefs delays the write that makes a commit valid until other nodes have it.
//!
//! ```text
//! the write that completes a commit frame ─▶ logged, sent ─┬─▶ quorum: written to the WAL, reply
//!                                                          └─▶ not in time: EIO, in doubt
//! ```
//! A frame counts once its header and page are there and the running checksum fits. SQLite
//! (`walFrames`) writes a header, then its page. If it changed pages of the transaction in place,
//! it rewrites the headers at the end, that of the commit last. Up to 3.50.1 it leaves a commit
//! without checksums after a savepoint was rolled back. Such a commit counts if no frame before it
//! has to be rewritten.
//!
//! INV-HELD-1: a commit in doubt is in the log and not in the files. Nothing is captured meanwhile.
//! When writes are revoked, `write_access::in_doubt` turns it into a hidden commit. The
//! cluster then decides whether to keep the commit. A node that stops before that keeps the commit
//! at its next start.
//!
//! INV-HELD-2: a commit that other nodes have is in doubt if it does not take place here. Its write
//! can fail on a full disk. Its program can also end before the wal-index shows the commit. The
//! next program would then overwrite it, or remove the WAL.
//!
//! INV-HELD-3: a commit becomes pending once, at the write that completes it, whatever the file had
//! there before. An earlier round of the WAL may have left the same page at the same place. So a
//! header completes a frame only where SQLite rewrites headers. Otherwise litefs spoils the old
//! page, and the write of the new page completes the frame.

use std::fs::{File, Metadata};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::atomic::Ordering;

use ltx::Pos;
use sqlite_format::wal::{
    WAL_FRAME_HEADER_LEN as FRAME_HEADER_LEN, WAL_HEADER_LEN, WalChecksum, WalFrameHeader,
    WalHeader, frame_offset,
};
use sqlite_format::wal_index::WalIndexHeader;

use super::full_scan::MAX_RANGE_LEN;
use super::inspected::Inspected;
use super::oversized::Frames;
use super::wal::{Scan, start_in};
use super::writable::LastCommit;
use crate::files::view::{is_unsigned, read_wal_header};
use crate::history::merged::Merged;
use crate::log::{ReadAfter, WalCursor};
use crate::programs::live_index::LiveHeader;
use crate::range::{LtxRange, RANGE_LEN};
use crate::{Busy, DbError, Marker, Primary, Writable, steps};
use litefs_base::disk::Disk;
use litefs_base::files::read_full;

/// Returns whether `path` still names an open file.
pub fn is_same_file(file: &File, path: &Path) -> bool {
    let id = |m: Metadata| (m.dev(), m.ino());
    file.metadata().map(id).ok() == path.metadata().map(id).ok()
}

impl PendingCommit {
    /// Returns whether a wal-index shows this commit.
    pub(crate) fn is_shown_by(&self, index: &WalIndexHeader) -> bool {
        // SQLite resets a WAL only after it showed all commits, and then increments the first salt.
        let resets = index.salts.0.wrapping_sub(self.salts.0);
        (1..=MAX_RESETS).contains(&resets)
            || index.mx_frame >= self.frame_no && (index.salts.0, index.salts.1) == self.salts
    }
}

impl Primary<'_> {
    /// Inspects a write to the WAL before it happens.
    ///
    /// If the write completes a commit, this logs the transaction and returns the position before
    /// it. The write may proceed once a quorum has the transaction. A borrower encodes it for the
    /// primary instead of logging it.
    ///
    /// # Errors
    /// The disk or the log fails, writes are revoked, or a commit is in doubt. The write must then
    /// fail.
    pub fn log_pending_commit(
        &self,
        wal: &File,
        offset: u64,
        data: &[u8],
    ) -> Result<Option<Pos>, DbError> {
        // The database may have been removed while it was open. No other program reads this WAL
        // then.
        let is_gone = || !is_same_file(wal, &self.paths.wal);
        let Some(mut inner) = self.state.lock().into_role() else {
            return Err(DbError::WritesRevoked);
        };
        self.check_not_in_doubt(&inner)?;

        if self.overwrites_pending(&inner, wal, offset, data)? && !is_gone() {
            self.doubt_pending(&mut inner);
            tracing::warn!(
                db = %self.name,
                "a program ended while its commit waited for others: the commit is in doubt, and the next transaction gets an I/O error"
            );
            self.check_not_in_doubt(&inner)?;
        }
        inner.inspected.note_write();
        let Some(frame) = self.completed_by(wal, offset, data)? else {
            return Ok(None);
        };
        if is_gone() {
            return Ok(None);
        }
        if litefs_base::files::current_len(&self.paths.main) == 0 {
            // SQLite never writes a WAL before its database, so a program is copying the files in.
            return Ok(None);
        }
        self.begin_round(&mut inner, wal, &frame.header)?;
        let before = inner.pos;
        let mut start = start_in(&frame.header, inner.cursor);
        if frame.no <= start.frame_no {
            return Ok(None); // an old frame, written again
        }
        let page_size = frame.header.page_size;
        let frame_len = FRAME_HEADER_LEN + page_size.len();
        if let Some(page) = frame.comes_next {
            spoil(&*self.node.disk, wal, page).map_err(DbError::io("write", &self.paths.wal))?;
            return Ok(None);
        }
        let coming = (offset, data);
        let frames_there = Frames { wal, coming };
        if (start.checksum1, start.checksum2) == UNSIGNED {
            let sum = self.checksum_of_start(&frames_there, &frame.header, start.frame_no)?;
            (start.checksum1, start.checksum2) = (sum.0, sum.1);
        }
        let len = (frame.no - start.frame_no) as usize * frame_len;
        let mut scan = Scan::new(&frame.header, start, None);
        scan.ends_unsigned = frame.is_unsigned;
        if len > self.max_range_len(frame.is_unsigned) {
            return self.log_oversized_commit(&mut inner, wal, scan, frame.no, (offset, data));
        }
        let frames = self.scan_pending(&frames_there, &mut scan, frame.no, len)?;
        let Some(mut commit) = scan.commit.filter(|c| c.cursor.frame_no == frame.no) else {
            return Ok(None); // SQLite rewrites the checksums after this
        };
        if self.status.is_borrowed() && commit.tx_count > 1 {
            // The earlier commits were served by the kernel, and have taken place already.
            let captured = inner.cursor;
            self.capture_wal_locked(&mut inner)?;
            if inner.cursor == captured {
                return Err(self
                    .files
                    .not_forwardable("follows one that is not captured"));
            }
            drop(inner);
            return self.log_pending_commit(wal, offset, data);
        }
        commit.is_forwarded = self.status.is_borrowed();
        match frames {
            Some(all) => self.commit_frames(&mut inner, &all, &scan, &commit),
            None => self.commit_oversized(&mut inner, &frames_there, &scan, &commit),
        }?;
        if !commit.is_forwarded {
            if commit.tx_count == 1 && commit.frame_count > 1 {
                // Further steps of a commit only repeat its commit frame (`walFrames`). So this is
                // a new transaction, which began after the last one was shown.
                inner.settle_pending();
            }
            self.expect_to_be_shown(&mut inner, commit.cursor, before);
        }
        Ok(Some(before))
    }

    /// Scans the frames up to `last`, which have `len` bytes. Returns them, unless they are many.
    fn scan_pending(
        &self,
        there: &Frames<'_>,
        scan: &mut Scan<'_>,
        last: u32,
        len: usize,
    ) -> Result<Option<Vec<u8>>, DbError> {
        if len > RANGE_LEN {
            return self.scan_oversized(there, scan, Some(last)).map(|()| None);
        }
        let (mut frames, page_size) = (vec![0; len], scan.header.page_size);
        let at = frame_offset(page_size, scan.start.frame_no + 1);
        (there.read(&mut frames, at)).map_err(DbError::io("read", &self.paths.wal))?;
        scan.take(&frames);
        Ok(Some(frames))
    }

    /// Notes a pending commit, which its program is about to show in the wal-index.
    pub(super) fn expect_to_be_shown(&self, inner: &mut Writable, commit: WalCursor, before: Pos) {
        let salts = (commit.salt1, commit.salt2);
        // A commit that is logged in several steps begins at its first step.
        let earlier = inner
            .pending()
            .filter(|earlier| earlier.salts == salts && !self.is_shown(*earlier));
        inner.forget_index_change();
        inner.set_last_commit(LastCommit::Pending(PendingCommit {
            frame_no: commit.frame_no,
            salts,
            before: earlier.map_or(before, |earlier| earlier.before),
        }));
        let end = inner.pos;
        inner.inspected = Inspected::Commit;
        match (earlier, &mut inner.oversized) {
            (Some(_), Some(undo)) => undo.end = end,
            _ => inner.oversized = None,
        }
    }

    /// Returns whether a transaction that begins now sees a commit.
    pub(crate) fn is_shown(&self, pending: PendingCommit) -> bool {
        match self.programs.live_header() {
            LiveHeader::Absent => true,
            LiveHeader::Valid(index) => pending.is_shown_by(&index),
            LiveHeader::Invalid => false,
        }
    }

    /// Returns whether a write overwrites a pending commit that was never shown. The writer holds
    /// SQLite's write lock.
    fn overwrites_pending(
        &self,
        inner: &Writable,
        wal: &File,
        offset: u64,
        data: &[u8],
    ) -> Result<bool, DbError> {
        let (Some(pending), Some(page_size)) = (inner.pending(), inner.page_size) else {
            return Ok(false);
        };
        if offset < WAL_HEADER_LEN as u64 {
            // The WAL is being reset. If the commit had been shown, the checkpoint would have
            // settled it.
            return Ok(self.programs.trusts_index());
        }
        if offset >= frame_offset(page_size, pending.frame_no + 1) {
            return Ok(false);
        }
        let io = || DbError::io("read", &self.paths.wal);
        let header = read_wal_header(wal).map_err(io())?;
        if header.is_none_or(|h| (h.salts.0, h.salts.1) != pending.salts) {
            return Ok(false);
        }
        let mut there = vec![0; data.len()];
        read_full(wal, &mut there, offset).map_err(io())?;
        // The commit's own program may still rewrite the headers. Another program writes pages too.
        Ok(data != there && !is_same_but_for_checksum(&there, data))
    }

    /// Leaves the pending commit in doubt, if there is one. No program will show it any more.
    pub(crate) fn doubt_pending(&self, inner: &mut Writable) {
        if let Some(pending) = inner.pending() {
            inner.set_last_commit(LastCommit::InDoubt {
                before: pending.before,
            });
            self.take_back(inner);
            self.node.role.has_doubts.store(true, Ordering::Release);
        }
    }

    /// Returns the commit frame that a write completes, judged by that frame alone.
    fn completed_by(
        &self,
        wal: &File,
        offset: u64,
        data: &[u8],
    ) -> Result<Option<Completed>, DbError> {
        let io = || DbError::io("read", &self.paths.wal);
        if offset < WAL_HEADER_LEN as u64 {
            return Ok(None);
        }
        let Some(header) = read_wal_header(wal).map_err(io())? else {
            return Ok(None);
        };
        let frame_len = (FRAME_HEADER_LEN + header.page_size.len()) as u64;
        // A write may span frames; the last one it touches is the one that can be completed.
        let end = offset + data.len() as u64;
        let no = (end - 1 - WAL_HEADER_LEN as u64) / frame_len + 1;
        let Ok(no) = u32::try_from(no) else {
            return Ok(None);
        };
        let at = frame_offset(header.page_size, no);
        let coming = (offset, data);
        let frames = Frames { wal, coming };
        // Most writes end here, so the page is read only for a commit frame.
        let mut head = [0; FRAME_HEADER_LEN];
        frames.read(&mut head, at).map_err(io())?;
        let Some(head) = WalFrameHeader::decode(&head) else {
            return Ok(None);
        };
        let is_unsigned = is_unsigned(&head);
        if head.commit == 0 || !is_unsigned && head.salts != header.salts {
            return Ok(None);
        }
        let mut frame = vec![0; within(frame_len)];
        if frames.read(&mut frame, at).map_err(io())? < frame.len() {
            return Ok(None); // its page comes next
        }
        let reaches_end = end == at + frame_len;
        let mut completed = Completed {
            no,
            header,
            is_unsigned,
            comes_next: None,
        };
        if is_unsigned {
            return Ok(reaches_end.then_some(completed));
        }
        let Some(before) = self.checksum_before(&frames, &header, no)? else {
            return Ok(reaches_end.then_some(completed)); // by its place alone
        };
        let sum: WalChecksum = before
            .update(header.order, &frame[..8])
            .update(header.order, &frame[FRAME_HEADER_LEN..]);
        if sum != head.checksum {
            return Ok(None);
        }
        if offset == at && data.len() == FRAME_HEADER_LEN {
            let mut there = [0; FRAME_HEADER_LEN];
            read_full(wal, &mut there, at).map_err(io())?;
            // The page is written next, unless SQLite is rewriting headers.
            completed.comes_next = (!is_signed_by(&there, data)).then_some(end);
        }
        Ok(Some(completed))
    }

    /// Returns the running checksum before a frame. Returns `None` if the previous frame has none:
    /// only programs know it then.
    pub(super) fn checksum_before(
        &self,
        frames: &Frames<'_>,
        wal: &WalHeader,
        frame_no: u32,
    ) -> Result<Option<WalChecksum>, DbError> {
        if frame_no == 1 {
            return Ok(Some(wal.checksum()));
        }
        let mut before = [0; FRAME_HEADER_LEN];
        let at = frame_offset(wal.page_size, frame_no - 1);
        (frames.read(&mut before, at)).map_err(DbError::io("read", &self.paths.wal))?;
        let head = WalFrameHeader::decode(&before).filter(|head| !is_unsigned(head));
        Ok(head.map(|head| head.checksum))
    }

    /// Returns the running checksum after a commit that had none when it was captured.
    fn checksum_of_start(
        &self,
        frames: &Frames<'_>,
        wal: &WalHeader,
        frame_no: u32,
    ) -> Result<WalChecksum, DbError> {
        if let Some(sum) = self.checksum_before(frames, wal, frame_no + 1)? {
            return Ok(sum);
        }
        // The next frame's checksum was computed from it, so compute backwards.
        let mut frame = vec![0; FRAME_HEADER_LEN + wal.page_size.len()];
        let at = frame_offset(wal.page_size, frame_no + 1);
        (frames.read(&mut frame, at)).map_err(DbError::io("read", &self.paths.wal))?;
        let head = frame.first_chunk().and_then(WalFrameHeader::decode);
        Ok(head.map_or_else(WalChecksum::default, |head| {
            head.checksum
                .before(wal.order, &frame[FRAME_HEADER_LEN..])
                .before(wal.order, &frame[..8])
        }))
    }

    /// Leaves a logged commit in doubt, because its quorum was late or its write failed. `before`
    /// is the position before it.
    pub fn leave_in_doubt(&self, before: Pos) {
        let Some(mut inner) = self.state.lock().into_role() else {
            return; // its program was cut off meanwhile, and the files are no longer its own
        };
        let cursor = inner.cursor;
        let is_last = |pending: &PendingCommit| {
            cursor.is_some_and(|c| {
                (c.frame_no, (c.salt1, c.salt2)) == (pending.frame_no, pending.salts)
            })
        };
        // A commit that was logged in several steps begins at its first step.
        let before = (inner.pending().filter(is_last)).map_or(before, |pending| pending.before);
        inner.set_last_commit(LastCommit::InDoubt { before });
        self.take_back(&mut inner);
        if let Err(error) = self.files.undo_in_file(self.log) {
            tracing::error!(db = %self.name, error = litefs_base::chain(&error), "undo a transaction in doubt; its program will");
        }
        self.node.role.has_doubts.store(true, Ordering::Release);
    }

    /// Notes that a program is about to write a logged commit. `before` is the position before it.
    pub fn hold_until_written(&self, before: Pos) {
        *self.unwritten.lock() = Some(before);
    }

    /// Notes that the write of a pending commit succeeded.
    pub fn was_written(&self) {
        if self.written().is_some() && !self.programs.is_index_open() {
            // There is no wal-index to wait for. The next program finds the commit by its frames.
            if let Some(inner) = self.state.lock().role() {
                inner.settle_pending();
            }
        }
    }

    /// Notes that a write has ended, with or without success. If it was a pending commit, returns
    /// the position before it.
    pub fn written(&self) -> Option<Pos> {
        self.unwritten.lock().take()
    }

    /// Returns whether a commit is in doubt.
    #[must_use]
    pub fn is_in_doubt(&self) -> bool {
        (self.state.lock().role()).is_some_and(|inner| inner.in_doubt().is_some())
    }

    /// Tells the next start that the log is right, if a commit is in doubt. Without the WAL, that
    /// start could take the files for newer, and undo a commit that other nodes show (INV-HELD-1).
    pub(super) fn mark_if_in_doubt(&self) -> Result<(), DbError> {
        match self.lock_if_writable() {
            Some(inner) if inner.in_doubt().is_some() => self.files.mark(Marker::Healing),
            _ => Ok(()),
        }
    }

    pub(super) fn check_not_in_doubt(&self, inner: &Writable) -> Result<(), DbError> {
        match inner.in_doubt() {
            None => Ok(()),
            Some(_) => Err(self.files.busy(Busy::InDoubt)),
        }
    }

    /// Reads the pages of the commit in doubt from the log.
    pub(crate) fn doubtful(&self, inner: &Writable) -> Result<Option<Merged>, DbError> {
        let Some(before) = inner.in_doubt() else {
            return Ok(None);
        };
        let (mut records, mut after) = (Vec::new(), before.txid);
        // One read ends where a segment does.
        while after < inner.pos.txid {
            let read = self.log.read_after(after, MAX_RANGE_LEN);
            let ReadAfter::Records(more) = read.map_err(self.files.log_error())? else {
                return Ok(None);
            };
            let Some(last) = more.last() else {
                return Ok(None);
            };
            after = last.meta.max_txid;
            records.extend(more.into_iter().map(LtxRange::from));
        }
        Merged::of(self.files, &records)
    }
}

/// A distance within a buffer.
pub(super) fn within(distance: u64) -> usize {
    usize::try_from(distance).unwrap_or(usize::MAX)
}

/// Returns whether a write repeats a frame header, apart from its salts and checksum.
fn is_same_but_for_checksum(there: &[u8], data: &[u8]) -> bool {
    let head = |bytes: &[u8]| bytes.first_chunk().and_then(WalFrameHeader::decode);
    data.len() == FRAME_HEADER_LEN
        && (head(there).zip(head(data)))
            .is_some_and(|(old, new)| (old.pgno, old.commit) == (new.pgno, new.commit))
}

/// Returns whether a write adds the checksum to a frame that had none.
fn is_signed_by(there: &[u8], data: &[u8]) -> bool {
    let old = there.first_chunk().and_then(WalFrameHeader::decode);
    old.is_some_and(|old| is_unsigned(&old)) && is_same_but_for_checksum(there, data)
}

/// Changes a byte of a page that an earlier round of the WAL left behind, and that is about to be
/// written.
fn spoil(disk: &dyn Disk, wal: &File, at: u64) -> std::io::Result<()> {
    let mut byte = [0];
    wal.read_exact_at(&mut byte, at)?;
    disk.write_all_at(steps::role::PENDING_WRITE, wal, &[!byte[0]], at)
}

/// A commit frame that is whole.
struct Completed {
    no: u32,
    header: WalHeader,
    /// It has no checksum, and may get one yet.
    is_unsigned: bool,
    /// The frame is valid only because an earlier round left the same page there. The program
    /// writes the page next, at this offset.
    comes_next: Option<u64>,
}

/// A salt that is further ahead than this belongs to a new WAL, which has random salts.
const MAX_RESETS: u32 = 1 << 12;
/// The checksum of a frame that has none.
pub(super) const UNSIGNED: (u32, u32) = (0, 0);

/// A commit that is captured, and that its program may not have shown by the wal-index yet.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PendingCommit {
    /// The commit frame, and the salts of its WAL.
    pub(crate) frame_no: u32,
    salts: (u32, u32),
    /// The position before the commit.
    pub(crate) before: Pos,
}
