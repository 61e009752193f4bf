//! Pending commits: litefs delays the write that makes a commit valid until other nodes have it.
//!
//! ```text
//! the write that completes a commit frame ─▶ logged, sent ─┬─▶ quorum: written to the WAL, reply
//!                                                          └─▶ not in time: EIO, in doubt
//! ```
//! `completion` finds that write, whatever the order and the size of the writes.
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
//! INV-HELD-3: a commit becomes pending at the write that completes it, whatever the file had there
//! before. An earlier round may have left a page that passes the checksum, which is weak. litefs
//! spoils that page, so that the program's own page completes the frame. It spoils no byte that a
//! program has written in this round (INV-HELD-4). So a page of a rolled-back transaction can
//! complete a commit. If the program's page then differs from it, that page is a further step of
//! the commit, and waits too.

use std::fs::{File, Metadata};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use litefs_ltx::Pos;
use litefs_sqlite_format::wal::{
    WAL_FRAME_HEADER_LEN as FRAME_HEADER_LEN, WalChecksum, frame_offset,
};
use litefs_sqlite_format::wal_index::WalIndexHeader;

use super::completion::{Completed, WalWrite};
use super::frames::Frames;
use super::full_scan::MAX_RANGE_LEN;
use super::inspected::Inspected;
use super::scan::Scan;
use super::wal::start_in;
use super::writable::LastCommit;
use crate::history::merged::Merged;
use crate::log::{ReadAfter, WalCursor};
use crate::programs::live_index::LiveHeader;
use crate::range::{LtxRange, RANGE_LEN};
use crate::{Busy, DbError, DbPaths, Marker, Primary, Writable, steps};
use litefs_base::disk::Disk;
use litefs_base::files::current_len;

/// Returns whether `path` still names an open file.
pub fn is_same_file(file: &File, path: &Path) -> bool {
    let id = |m: Metadata| (m.dev(), m.ino());
    file.metadata().map(id).ok() == path.metadata().map(id).ok()
}

/// Returns whether SQLite can be committing to the database through this WAL.
///
/// The database may have been removed while it was open. No other program reads this WAL then.
/// SQLite never writes a WAL before its database, so beside an empty one a program is copying the
/// files in.
fn is_in_use(wal: &File, paths: &DbPaths) -> bool {
    is_same_file(wal, &paths.wal) && current_len(&paths.main) > 0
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
    /// The disk or the log fails, writes are revoked, a commit is in doubt, the commit fails its
    /// checksum, or the write changes a commit that readers see. The write must then fail.
    pub fn log_pending_commit(
        &self,
        wal: &File,
        offset: u64,
        data: &[u8],
    ) -> Result<Option<Pos>, DbError> {
        self.programs.note_wal_write(offset + data.len() as u64);
        let Some(mut inner) = self.state.lock().into_role() else {
            return Err(DbError::WritesRevoked);
        };
        self.check_not_in_doubt(&inner)?;
        if self.status.has_bad_frame() {
            // No commit behind that frame can reach other nodes.
            self.capture_wal_locked(&mut inner)?;
        }
        inner.inspected.note_write();
        let io = || DbError::io("read", &self.paths.wal);
        let coming = (offset, data);
        let frames = Frames { wal, coming };
        let new_header = frames.new_header_bytes().map_err(io())?;
        if new_header.is_some() && self.programs.trusts_index() {
            // The WAL is being reset. If a pending commit had been shown, the checkpoint would have
            // settled it.
            self.refuse_if_pending(&mut inner, wal)?;
        }
        let write = WalWrite::of(&frames).map_err(io())?;
        let Some(write) = write.filter(|_| !data.is_empty()) else {
            return Ok(None);
        };
        let Some(completed) = self.completed_by(&mut inner, &write)? else {
            return Ok(None);
        };
        if !is_in_use(wal, self.paths) {
            return Ok(None);
        }
        if let Some(bytes) = new_header {
            // While the commit waits, a capture or a start must not find the round before it.
            let step = steps::role::PENDING_WRITE;
            (self.node.disk.write_all_at(step, wal, bytes, offset))
                .map_err(DbError::io("write", &self.paths.wal))?;
        }
        self.begin_round(&mut inner, wal, &write.header)?;
        self.log_completed(&mut inner, &write, completed)
    }

    /// Returns the commit that a write completes.
    fn completed_by(
        &self,
        inner: &mut Writable,
        write: &WalWrite<'_>,
    ) -> Result<Option<Completed>, DbError> {
        let io = || DbError::io("read", &self.paths.wal);
        let (wal, start) = (write.frames.wal, start_in(&write.header, inner.cursor));
        let shown = || match self.programs.live_header() {
            LiveHeader::Valid(index) if index.salts == write.header.salts => Some(index),
            _ => None,
        };
        // After a checkpoint, frames of the next round may come before its header.
        let may_be_reset = inner.wal.round_end == inner.cursor && !self.programs.trusts_index();
        if !may_be_reset
            && let Some(frame_no) = write.first_changed(start.frame_no).map_err(io())?
            && is_same_file(wal, &self.paths.wal)
        {
            if shown().is_some_and(|index| index.mx_frame >= frame_no) {
                let path = self.paths.wal.clone();
                return Err(DbError::ChangesCommit { frame_no, path });
            }
            if (inner.pending().is_some() || !self.programs.is_index_open())
                && let Some(again) = write.same_commit(frame_no, start).map_err(io())?
            {
                return Ok(Some(again));
            }
            self.refuse_if_pending(inner, wal)?;
        }
        let shown_sum = || {
            let index = shown().filter(|index| index.mx_frame == start.frame_no);
            index.map(|index| index.frame_checksum)
        };
        let mut writes = self.programs.wal_writes.lock();
        let effect = write.effect(&mut writes, start, shown_sum).map_err(io())?;
        drop(writes);
        if let Some(frame_no) = effect.bad_frame {
            return match is_in_use(wal, self.paths) {
                true => Err(refuse_commit(self, frame_no)),
                false => Ok(None),
            };
        }
        if let Some(at) = effect.leftover {
            spoil(&*self.node.disk, wal, at).map_err(DbError::io("write", &self.paths.wal))?;
        }
        Ok(effect.completed)
    }

    /// Logs or encodes the frames of a completed commit. Returns the position before it.
    fn log_completed(
        &self,
        inner: &mut Writable,
        write: &WalWrite<'_>,
        completed: Completed,
    ) -> Result<Option<Pos>, DbError> {
        let (before, Completed { start, last, .. }) = (inner.pos, completed);
        let is_further_step = start.frame_no < start_in(&write.header, inner.cursor).frame_no;
        let len =
            (last - start.frame_no) as usize * (FRAME_HEADER_LEN + write.header.page_size.len());
        let mut scan = Scan::new(&write.header, start, None);
        scan.ends_unsigned = completed.is_unsigned;
        scan.is_written = true;
        if len > self.max_range_len(completed.is_unsigned) {
            return self.log_oversized_commit(inner, write.frames, scan, completed);
        }
        let frames = self.scan_pending(write.frames, &mut scan, last, len)?;
        let Some(mut commit) = scan.commit.filter(|c| c.cursor.frame_no == last) else {
            return refuse_if_signed(self, &scan);
        };
        if self.status.is_borrowed() && commit.tx_count > completed.commit_count {
            // The earlier commits were served by the kernel, and have taken place already.
            let captured = inner.cursor;
            self.capture_wal_locked(inner)?;
            let Some(start) = inner.cursor.filter(|cursor| Some(*cursor) != captured) else {
                return Err(self
                    .files
                    .not_forwardable("follows one that is not captured"));
            };
            return self.log_completed(inner, write, Completed { start, ..completed });
        }
        commit.is_forwarded = self.status.is_borrowed();
        match frames {
            Some(all) => self.commit_frames(inner, &all, &scan, &commit),
            None => self.commit_oversized(inner, write.frames, &scan, &commit),
        }?;
        self.programs.wal_writes.lock().end_transaction();
        if !commit.is_forwarded {
            if commit.tx_count == 1 && commit.frame_count > 1 && !is_further_step {
                // Padding only repeats a commit frame (`walFrames`). So this is a new transaction,
                // which began after the last one was shown.
                inner.settle_pending();
            }
            self.expect_to_be_shown(inner, start.frame_no, commit.cursor, before);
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

    /// Notes a pending commit, which its program is about to show in the wal-index. It begins after
    /// `shown_count` frames.
    pub(super) fn expect_to_be_shown(
        &self,
        inner: &mut Writable,
        shown_count: u32,
        commit: WalCursor,
        before: Pos,
    ) {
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
            sum: WalChecksum(commit.checksum1, commit.checksum2),
            shown_count: earlier.map_or(shown_count, |earlier| earlier.shown_count),
            guard: Guard::Writes,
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

    /// Refuses a write that destroys a pending commit, if there is one. The writer holds SQLite's
    /// write lock, so that commit was never shown.
    fn refuse_if_pending(&self, inner: &mut Writable, wal: &File) -> Result<(), DbError> {
        if inner.pending().is_some() && is_same_file(wal, &self.paths.wal) {
            self.doubt_pending(inner);
            tracing::warn!(
                db = %self.name,
                "a program ended while its commit waited for others: the commit is in doubt, and the next transaction gets an I/O error"
            );
        }
        self.check_not_in_doubt(inner)
    }

    /// Leaves the pending commit in doubt, if there is one. No program will show it any more.
    pub(crate) fn doubt_pending(&self, inner: &mut Writable) {
        let Some(PendingCommit { before, guard, .. }) = inner.pending() else {
            return;
        };
        if guard == Guard::Index {
            return inner.give_up_synced_commit();
        }
        inner.set_last_commit(LastCommit::InDoubt { before });
        self.take_back(inner);
        self.node.role.view.report_doubt();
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
        self.node.role.view.report_doubt();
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

/// Returns the error for a commit with a bad frame. Its program rolls it back.
fn refuse_commit(primary: &Primary<'_>, frame_no: u32) -> DbError {
    primary.programs.wal_writes.lock().end_transaction();
    let path = primary.paths.wal.clone();
    DbError::BadCommit { frame_no, path }
}

/// Handles a completed commit whose scan has ended early. If its commit frame has no checksum,
/// SQLite rewrites the checksums next. Otherwise a frame has changed since it was checked.
pub(super) fn refuse_if_signed(
    primary: &Primary<'_>,
    scan: &Scan<'_>,
) -> Result<Option<Pos>, DbError> {
    match scan.ends_unsigned {
        true => Ok(None),
        false => Err(refuse_commit(primary, scan.next_frame_no())),
    }
}

/// Changes a byte of a page that an earlier round of the WAL left behind, and that is about to be
/// written. The checksum notices any change of a single byte.
fn spoil(disk: &dyn Disk, wal: &File, at: u64) -> std::io::Result<()> {
    let mut byte = [0];
    wal.read_exact_at(&mut byte, at)?;
    disk.write_all_at(steps::role::PENDING_WRITE, wal, &[!byte[0]], at)
}

/// A salt that is further ahead than this belongs to a new WAL, which has random salts.
const MAX_RESETS: u32 = 1 << 12;

/// A commit that is captured, and that its program may not have shown by the wal-index yet.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PendingCommit {
    /// The commit frame, and the salts of its WAL.
    pub(crate) frame_no: u32,
    pub(super) salts: (u32, u32),
    /// The position before the commit.
    pub(crate) before: Pos,
    /// The checksum of the commit frame.
    pub(super) sum: WalChecksum,
    /// The frames of this round before the commit.
    pub(super) shown_count: u32,
    pub(super) guard: Guard,
}

/// What keeps the next writer from overwriting a pending commit that its program has not shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Guard {
    /// litefs sees each write to the WAL, and refuses that one (INV-HELD-2). That ends if the
    /// durability changes, and `at_sync` then notices an overwrite.
    Writes,
    /// litefs spoils the header of the wal-index (INV-HELD-5).
    Index,
}
