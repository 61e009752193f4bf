//! Logs a commit while its program syncs the WAL, so that it can wait there for other nodes.
//!
//! ```text
//! frames ─▶ fsync: logged, waits, synced ─▶ header spoiled, reply ─▶ the program shows the commit
//! ```
//!
//! This serves programs whose calls cannot wait (adr/0029). litefs may see no write to their WAL,
//! so it cannot refuse the next writer, as `pending` does.
//!
//! INV-HELD-5: such a commit takes place, even if its program gets an error or is killed. Before it
//! replies, litefs spoils the header of the wal-index. The next transaction then rebuilds the
//! wal-index from the frames. A checkpoint that would drop the commit fails, and so does the last
//! connection's removal of the WAL. If the frames are overwritten all the same, the
//! files win: litefs compares all pages before it captures another frame. The connection that got
//! the error can overwrite them, if it keeps a statement open (`sqlite3WalUndo` in wal.c).
//!
//! No write and no other sync of the WAL runs beside a sync, because each takes the inode's lock
//! (`fuse_fsync` in fs/fuse/file.c). But a checkpoint's sync looks like a commit's, and may find the
//! frames of another writer. So each later capture checks that the commit is still as it was logged.

use std::fs::File;
use std::time::Instant;

use litefs_ltx::{Pos, page_checksum};
use litefs_sqlite_format::wal::{
    WAL_FRAME_HEADER_LEN, WalChecksum, WalFrameHeader, WalHeader, frame_offset,
};
use litefs_sqlite_format::wal_index::{self, HEADER_LEN, SUMMED_HEADER_LEN};

use super::frames::UNSIGNED;
use super::pending::{Guard, PendingCommit};
use super::wal::{Extent, HEADER_PACE, HEADER_PATIENCE};
use super::writable::LastCommit;
use crate::files::view::cursor_of;
use crate::log::WalCursor;
use crate::programs::live_index::LiveHeader;
use crate::{DbError, Primary, View, Writable, steps};
use litefs_base::files::{read_full, with_suffix};

/// What a sync of a WAL completes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Synced {
    /// No commit: the sync belongs to a checkpoint, or to the WAL's header.
    Nothing,
    /// A commit that the wal-index does not show yet.
    Commit,
    /// Perhaps a commit, of a program whose wal-index litefs cannot see. After an error, that
    /// program would overwrite the commit unnoticed.
    Private,
}

/// Handles the commits that are logged before a wal-index shows them, with no refusal to guard them.
pub struct AtSync<'a>(pub &'a Primary<'a>);

impl AtSync<'_> {
    /// Logs the commit that a sync of the WAL completes. After [`Synced::Commit`], call
    /// [`insist_on_commit`](Self::insist_on_commit) before the program goes on.
    ///
    /// # Errors
    /// The disk or the log fails, or a commit is in doubt. The sync must then fail.
    pub fn log_at_sync(&self) -> Result<Synced, DbError> {
        let Some(mut inner) = self.0.lock_if_writable() else {
            return Ok(Synced::Nothing);
        };
        self.0.check_not_in_doubt(&inner)?;
        self.0.capture_wal_locked(&mut inner)?;
        if !self.0.programs.trusts_index() {
            return Ok(Synced::Private);
        }
        if self.awaits_index(&inner) {
            // This sync may belong to a shorter commit, which has left the last frame as it was.
            if self.end_of_frames()? != inner.cursor {
                self.compare_after_overwrite(&mut inner)?;
            }
        } else if let Some(pending) = inner.pending() {
            // It began under `quorum`. `gated` refuses no write, so the wal-index guards it.
            if !self.0.is_shown(pending) {
                self.expect_unshown_frames(&mut inner, pending.before);
            }
        } else if !self.0.status.is_borrowed() {
            let before = inner.pos;
            self.0.capture_wal_by_frames(&mut inner)?;
            // Otherwise the cursor may be one of an earlier WAL.
            if inner.pos != before {
                self.expect_unshown_frames(&mut inner, before);
            }
        }
        Ok(
            match inner.pending().is_some_and(|it| !self.0.is_shown(it)) {
                true => Synced::Commit,
                false => Synced::Nothing,
            },
        )
    }

    /// Notes the thread whose sync has found [`Synced::Commit`].
    pub fn note_syncer(&self, thread: u32) {
        if let Some(mut inner) = self.0.lock_if_writable() {
            inner.wal.last_syncer = thread;
        }
    }

    /// Returns whether a thread's checkpoint must fail at its truncation of the database file.
    ///
    /// Its own sync has logged the frames of a commit that failed. It had read the wal-index before,
    /// so it would go on to reset the WAL without them (`walCheckpoint` in wal.c). A writer that
    /// has not shown its commit within `HEADER_PATIENCE` counts as ended. Threads of other PID
    /// namespaces all have the number 0, so their checkpoints never fail.
    #[must_use]
    pub fn would_drop_commit(&self, thread: u32) -> bool {
        let is_unshown = || {
            (self.0.lock_if_writable())
                .is_some_and(|inner| inner.wal.last_syncer == thread && self.awaits_index(&inner))
        };
        let began = Instant::now();
        while thread != 0 && is_unshown() {
            if began.elapsed() >= HEADER_PATIENCE {
                return true;
            }
            #[expect(clippy::disallowed_methods, reason = "polls the wal-index")]
            std::thread::sleep(HEADER_PACE.max(began.elapsed() / 8));
        }
        false
    }

    /// Notes what programs have seen of a gated database, before their wal-index is removed.
    ///
    /// # Errors
    /// The disk or the log fails.
    pub fn note_last_shown(&self) -> Result<(), DbError> {
        if !self.0.status.gate.is_on() {
            return Ok(());
        }
        let is_known =
            |inner: &Writable| inner.in_doubt().is_none() && self.0.programs.trusts_index();
        let Some(mut inner) = self.0.lock_if_writable().filter(|inner| is_known(inner)) else {
            return Ok(());
        };
        self.0.capture_wal_locked(&mut inner)?;
        let unshown = inner.pending().filter(|it| !self.0.is_shown(*it));
        let shown = unshown.map_or(inner.pos, |it| it.before);
        inner.wal.last_shown = Some(shown.post_apply_checksum);
        Ok(())
    }

    /// Returns whether the WAL must stay, for a commit that no wal-index has shown (INV-HELD-5).
    ///
    /// A commit that failed leaves its frames. The last connection does not checkpoint them, and
    /// removes the wal-index and then the WAL (`sqlite3WalClose` in wal.c). Without a wal-index
    /// litefs logs them, and other nodes show them. SQLite ignores an error of the removal, and the
    /// next connection finds the commit.
    ///
    /// # Errors
    /// The disk or the log fails.
    pub fn has_unshown_commit(&self) -> Result<bool, DbError> {
        let Some(mut inner) = self.0.lock_if_writable() else {
            return Ok(false);
        };
        let shown = inner.wal.last_shown.take();
        // Such a commit falls into doubt instead (INV-HELD-2).
        let is_guarded = inner.pending().is_some_and(|it| it.guard == Guard::Writes);
        let Some(shown) = shown.filter(|_| !is_guarded && inner.in_doubt().is_none()) else {
            return Ok(false);
        };
        self.0.capture_wal_locked(&mut inner)?;
        if inner.pos.post_apply_checksum == shown || inner.trouble.is_some() {
            return Ok(false);
        }
        let Some(file) = View::open(self.0.paths, false)? else {
            return Ok(false);
        };
        Ok(file.checksums()?.total() == shown)
    }

    /// Returns the last commit that SQLite would find if it rebuilt the wal-index.
    fn end_of_frames(&self) -> Result<Option<WalCursor>, DbError> {
        Ok(View::open(self.0.paths, true)?.as_ref().and_then(cursor_of))
    }

    /// Makes the captured frames that the wal-index does not show a pending commit.
    fn expect_unshown_frames(&self, inner: &mut Writable, before: Pos) {
        let Some(end) = inner.cursor else {
            return;
        };
        let salts = (end.salt1, end.salt2);
        let shown_count = match self.0.programs.live_header() {
            LiveHeader::Absent => return,
            LiveHeader::Valid(index) if (index.salts.0, index.salts.1) == salts => index.mx_frame,
            LiveHeader::Valid(_) | LiveHeader::Invalid => 0,
        };
        if shown_count < end.frame_no {
            inner.forget_index_change();
            inner.set_last_commit(LastCommit::Pending(PendingCommit {
                frame_no: end.frame_no,
                salts,
                before,
                sum: WalChecksum(end.checksum1, end.checksum2),
                shown_count,
                guard: Guard::Index,
            }));
        }
    }

    /// Returns whether a commit was logged at a sync, and the wal-index does not show it yet.
    pub(crate) fn awaits_index(&self, inner: &Writable) -> bool {
        (inner.pending()).is_some_and(|it| it.guard == Guard::Index && !self.0.is_shown(it))
    }

    /// Makes a commit that was logged at a sync take place, whatever its program does next
    /// (INV-HELD-5). Readers wait from now on, until the program shows the commit or lets go.
    ///
    /// # Errors
    /// The wal-index cannot be read or written.
    pub fn insist_on_commit(&self) -> Result<(), DbError> {
        let Some(mut inner) = self.0.lock_if_writable() else {
            return Ok(());
        };
        self.0.capture_wal_locked(&mut inner)?;
        let index = self
            .awaits_index(&inner)
            .then(|| self.0.programs.live_index());
        let Some(index) = index.flatten() else {
            return Ok(());
        };
        let (mut copies, path) = ([[0; HEADER_LEN]; 2], &self.0.paths.shm);
        read_full(&index, copies.as_flattened_mut(), 0).map_err(DbError::io("read", path))?;
        let [first, second] = copies;
        if first != second {
            return Ok(());
        }
        // A writer may be replacing the header. It must never find old fields there (`walFrames`).
        let (offset, sum) = (
            SUMMED_HEADER_LEN as u64,
            &wal_index::spoiled(first)[SUMMED_HEADER_LEN..],
        );
        if self.0.node.has_passthrough() {
            let (disk, step) = (&self.0.node.disk, steps::role::PENDING_WRITE);
            return (File::options().write(true).open(path))
                .and_then(|index| disk.write_all_at(step, &index, sum, offset))
                .map_err(DbError::io("write", path));
        }
        self.0.node.invalidate(|inv| {
            let index = inv.file(&with_suffix(&self.0.paths.relative, "-shm"));
            (index.iter()).for_each(|index| inv.overwrite_cached(index, offset, sum));
        });
        Ok(())
    }

    /// Returns whether the next writer may have overwritten a pending commit unrefused.
    fn may_be_overwritten(&self, pending: PendingCommit, extent: &Extent) -> bool {
        // The last write of such a commit may still be under way, unless some commit is shown.
        let is_followed = matches!(extent, Extent::Index(it)
            if it.mx_frame > pending.shown_count || (it.salts.0, it.salts.1) != pending.salts);
        let refuses =
            || self.0.node.commit_wait_of(self.0.name).is_some() || self.0.status.is_borrowed();
        pending.guard == Guard::Index || is_followed && !refuses()
    }

    /// Looks at a pending commit that no refusal guards. Returns `false` if it had been
    /// overwritten: the log then has all that the files have.
    pub(super) fn follow_synced_commit(
        &self,
        inner: &mut Writable,
        wal: &File,
        header: &WalHeader,
        extent: &Extent,
    ) -> Result<bool, DbError> {
        let pending = inner.pending();
        let Some(pending) = pending.filter(|it| self.may_be_overwritten(*it, extent)) else {
            return Ok(true);
        };
        let mut frame = vec![0; WAL_FRAME_HEADER_LEN + header.page_size.len()];
        let offset = frame_offset(header.page_size, pending.frame_no);
        read_full(wal, &mut frame, offset).map_err(DbError::io("read", &self.0.paths.wal))?;
        // The WAL's own checksum is weak (INV-HELD-3).
        let is_logged = |head: WalFrameHeader| {
            let page_sum = page_checksum(head.pgno, &frame[WAL_FRAME_HEADER_LEN..]);
            // A frame that was logged without a checksum gets one afterwards.
            [head.checksum, UNSIGNED].contains(&pending.sum)
                && inner
                    .checksums
                    .get(head.pgno)
                    .is_none_or(|it| it == page_sum)
        };
        let within = pending.shown_count + 1..pending.frame_no;
        if (header.salts.0, header.salts.1) != pending.salts
            || matches!(extent, Extent::Index(index) if within.contains(&index.mx_frame))
            || !(frame.first_chunk().and_then(WalFrameHeader::decode)).is_some_and(is_logged)
        {
            return self.compare_after_overwrite(inner).map(|()| false);
        }
        if matches!(extent, Extent::Frames) {
            // The next reader builds a wal-index from these frames. A transaction that never ended
            // may have overwritten the first ones.
            if (self.end_of_frames()?).is_none_or(|end| end.frame_no < pending.frame_no) {
                return self.compare_after_overwrite(inner).map(|()| false);
            }
            inner.settle_pending();
        }
        Ok(true)
    }

    /// Logs the state of the files as one range. Their frames alone would mix two commits.
    fn compare_after_overwrite(&self, inner: &mut Writable) -> Result<(), DbError> {
        tracing::warn!(db = %self.0.name, "a commit that had waited for other nodes was overwritten, comparing all pages");
        let before = inner.pos;
        inner.cursor = None;
        if !self.0.capture_view(inner, true)? {
            inner.give_up_synced_commit();
            return Ok(());
        }
        inner.settle_pending();
        self.expect_unshown_frames(inner, before);
        Ok(())
    }
}

impl Writable {
    /// Leaves a commit that was logged at a sync to the next full scan. Its WAL is of no use.
    pub(super) fn give_up_synced_commit(&mut self) {
        self.settle_pending();
        self.cursor = None;
        self.trouble = Some("a logged commit has not taken place".into());
    }
}
