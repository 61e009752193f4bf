//! A database on loan: another node writes it, and the primary accepts or refuses each commit.
//!
//! ```text
//! primary    revokes writes, readers continue ─▶ applies commits as a replica would
//! borrower   catches up, then grants writes: frames of a transaction ─▶ WAL
//!            last write of the commit frame waits ─▶ sent ─▶ accepted ─▶ log ─▶ WAL, reply
//!                                                     └─▶ refused or no answer: EIO, rollback
//! ```
//!
//! Invariants:
//! - INV-LOAN-1: a commit enters the borrower's log and files only after it is in the primary's
//!   log. The borrower's history is therefore always a prefix of the primary's. The primary accepts
//!   a commit only if it starts at the primary's position. So there is one history, whichever nodes
//!   believe that they hold the loan.
//! - INV-LOAN-2: if the primary crashes or loses power during a loan, its log wins over its files.
//!   A marker exists for as long as this applies.
//!
//! INV-LOAN-1 has one exception: programs that opened the WAL before the loan began, and do not
//! relay their writes (adr/0027). Their commits are captured first and sent afterwards. If they
//! diverge, the borrower keeps them (`db::diverged`).

use std::fs::OpenOptions;

use bytes::Bytes;
use litefs_ltx::{Checksum, Pgno, Pos};
use litefs_sqlite_format::wal::{WAL_FRAME_HEADER_LEN, frame_offset};

use super::full_scan::MAX_RANGE_LEN;
use super::scan::Scan;
use super::wal::start_in;
use super::writable::LastCommit;
use crate::files::view::read_wal_header;
use crate::log::{RecordMeta, WalCursor};
use crate::range::LtxRange;
use crate::tap_recorder::Recorded;
use crate::{Busy, DbError, Primary, Writable, steps};
use litefs_base::disk::crash_point;
use litefs_base::files::read_full;

/// A commit that is encoded, and neither logged nor in the files.
#[derive(Debug)]
pub(crate) struct ForwardedCommit {
    meta: RecordMeta,
    ltx: Bytes,
    sums: Vec<(Pgno, Checksum)>,
}

impl ForwardedCommit {
    pub(crate) fn new(
        meta: RecordMeta,
        ltx: Vec<u8>,
        sums: Vec<(Pgno, Checksum)>,
    ) -> ForwardedCommit {
        let ltx = ltx.into();
        ForwardedCommit { meta, ltx, sums }
    }

    /// Returns the LTX file, if a record with this header is this commit.
    pub(crate) fn ltx_if_is(&self, record: &LtxRange, header: litefs_ltx::Header) -> Option<Bytes> {
        let is_same =
            self.meta.pos() == record.meta.post_pos() && self.ltx.starts_with(&header.encode());
        is_same.then(|| self.ltx.clone())
    }

    /// Where the WAL stands once the commit is written.
    pub(crate) fn cursor(&self) -> Option<WalCursor> {
        self.meta.wal
    }
}

impl Primary<'_> {
    /// Returns the end position and the LTX file of the commit that waits for the primary.
    #[must_use]
    pub fn forwarded_commit(&self) -> Option<(Pos, Bytes)> {
        let inner = self.lock_if_writable()?;
        let forwarded = inner.forwarded.as_ref();
        forwarded.map(|forwarded| (forwarded.meta.pos(), forwarded.ltx.clone()))
    }

    /// Logs the forwarded commit, now that the primary has everything up to `pos`. Returns whether
    /// this node is at `pos` too. The program may then write its commit.
    ///
    /// # Errors
    /// The log fails.
    pub fn accept_forwarded(&self, pos: Pos) -> Result<bool, DbError> {
        let mut locked = self.state.lock();
        if let Some(inner) = locked.role() {
            self.log_forwarded(inner, pos)?;
        }
        Ok(locked.content().pos == pos)
    }

    /// Notes that the lender, the primary of an epoch, has accepted the commits up to `pos`.
    pub fn lender_has(&self, epoch: u64, pos: Pos) {
        self.history.note_accepted(pos.txid);
        (self.status.gate).change(|known| known.joined(epoch, pos));
    }

    /// Forgets the forwarded commit after `before`, which the primary did not confirm. If the
    /// stream has delivered it meanwhile, it is in doubt, because a majority may lack it.
    pub fn refuse_forwarded(&self, before: Pos) {
        let is_logged = {
            let mut locked = self.state.lock();
            if let Some(inner) = locked.role() {
                inner.forwarded = None;
            }
            locked.content().stamp = None;
            locked.content().pos != before
        };
        if is_logged {
            self.leave_in_doubt(before);
        }
    }

    /// Prepares to forward a commit that the kernel served and a program is about to sync. The
    /// wal-index does not show it yet. Returns the WAL offset and the position at which it begins,
    /// if there is one.
    ///
    /// # Errors
    /// The disk or the log fails. The commit must then fail.
    pub fn hold_synced(&self) -> Result<Option<(u64, Pos)>, DbError> {
        let Some(mut inner) = self.state.lock().into_role() else {
            return match self.programs.trusts_index() {
                true => Err(DbError::WritesRevoked),
                false => Ok(None),
            };
        };
        self.check_not_in_doubt(&inner)?;
        if !self.programs.trusts_index() || inner.forwarded.is_some() {
            // Only the wal-index tells a pending commit from those that have taken place.
            return Ok(None);
        }
        self.capture_wal_locked(&mut inner)?;
        let before = inner.pos;
        let io = || DbError::io("read", &self.paths.wal);
        let wal = litefs_fuse::Current::open(&self.paths.wal).map_err(io())?;
        let Some(header) = read_wal_header(&wal).map_err(io())? else {
            return Ok(None);
        };
        let start = start_in(&header, inner.cursor);
        let frame_len = WAL_FRAME_HEADER_LEN + header.page_size.len();
        let mut scan = Scan::new(&header, start, None);
        let mut frames = Vec::new();
        let mut goes_on = true;
        while goes_on {
            let (old, wanted) = (frames.len(), FRAMES_AT_ONCE * frame_len);
            if old > MAX_RANGE_LEN {
                return Err(self.files.not_forwardable("is too large"));
            }
            frames.resize(old + wanted, 0);
            let at = frame_offset(header.page_size, start.frame_no + 1) + old as u64;
            let n = read_full(&wal, &mut frames[old..], at).map_err(io())?;
            frames.truncate(old + n - n % frame_len);
            goes_on = scan.take(&frames[old..]) && n == wanted;
        }
        let Some(mut commit) = scan.commit else {
            return Ok(None);
        };
        commit.is_forwarded = true;
        let page_size = header.page_size;
        self.commit_frames(&mut inner, &frames, &scan, &commit)?;
        Ok(Some((frame_offset(page_size, start.frame_no + 1), before)))
    }

    /// Truncates the WAL at `begin`, to remove a refused commit.
    ///
    /// # Errors
    /// The disk fails.
    pub fn cut_refused(&self, begin: u64) -> Result<(), DbError> {
        let wal = OpenOptions::new().write(true).open(&self.paths.wal);
        wal.and_then(|wal| {
            self.node
                .disk
                .set_len(steps::role::PENDING_UNDO, &wal, begin)
        })
        .map_err(DbError::io("cut", &self.paths.wal))?;
        // The sync holds the file, so the kernel keeps its length. It reads zeros after `begin`.
        let wal = litefs_base::files::with_suffix(&self.paths.relative, "-wal");
        self.node.invalidate(|inv| inv.pages_from(&wal, begin));
        Ok(())
    }

    fn log_forwarded(&self, inner: &mut Writable, pos: Pos) -> Result<(), DbError> {
        let before = inner.pos;
        let is_this = |forwarded: &&ForwardedCommit| {
            let begins_here = forwarded.meta.min_txid == before.txid.next()
                && forwarded.meta.pre_apply_checksum == before.post_apply_checksum;
            forwarded.meta.pos() == pos && begins_here
        };
        let Some(forwarded) = inner.forwarded.as_ref().filter(is_this) else {
            return Ok(());
        };
        self.history.note_accepted(pos.txid);
        self.history.note_own(before.txid, &forwarded.meta);
        self.history.append(&forwarded.meta, &forwarded.ltx)?;
        crash_point(steps::COMMIT_LOGGED);
        Recorded::add_to_queue(self.record_for_feed(inner, &forwarded.meta, &forwarded.ltx));
        if let Some(forwarded) = inner.forwarded.take() {
            match forwarded.cursor() {
                Some(cursor) => {
                    let shown_count = inner.cursor.map_or(0, |shown| shown.frame_no);
                    self.expect_to_be_shown(inner, shown_count, cursor, before);
                }
                None => inner.set_last_commit(LastCommit::Visible),
            }
            self.status.gate.change(|known| {
                known.logged(pos);
                known.joined(forwarded.meta.epoch, pos);
            });
            self.advance_to_logged(inner, &forwarded.meta, &forwarded.sums);
        }
        Ok(())
    }

    /// Handles the primary's records for a borrowed database. Accepts only commits that this node
    /// made.
    pub(crate) fn receive_own_commits(
        &self,
        inner: &mut Writable,
        records: &[LtxRange],
        sync: bool,
    ) -> Result<Pos, DbError> {
        if let Some(last) = records.last() {
            // Compare the bytes, because another node may have committed the same change.
            let is_ours = inner
                .forwarded
                .as_ref()
                .is_some_and(|forwarded| forwarded.ltx == last.ltx);
            self.history.note_accepted_if_own(last);
            let last = last.meta.post_pos();
            if is_ours {
                self.log_forwarded(inner, last)?;
            }
            if last.txid > inner.pos.txid || last.txid == inner.pos.txid && last != inner.pos {
                return Err(self.files.busy(Busy::StillBorrowed));
            }
        }
        if sync {
            self.history.sync()?;
            *self.status.durable.lock() = inner.pos;
        }
        Ok(inner.pos)
    }
}

/// Frames that are read at a time.
const FRAMES_AT_ONCE: usize = 16;
