//! Captures a WAL for the last time, before a program removes or empties it (INV-DB-2).

use litefs_ltx::{Checksum, page_checksum};

use super::pending::Guard;
use crate::diverged::Divergence;
use crate::diverged_entry::Reason;
use crate::files::content::FileState;
use crate::{Content, DbError, Primary, Stamp, View, Writable, steps};
use litefs_base::disk::OpenMode;
use litefs_base::files::current_len;

impl Primary<'_> {
    /// Captures the WAL durably, before it is removed or emptied.
    ///
    /// SQLite checkpoints first, so the database file normally has the captured state. Otherwise
    /// the file alone becomes the database, and all its pages are compared. Returns `true` in that
    /// case. The caller must then call [`end_replacing`](Primary::end_replacing) once the WAL is
    /// gone: an earlier comparison would still see the WAL, and find no change (INV-FILE-3).
    ///
    /// # Errors
    /// The disk or the log fails. The removal must then be refused (INV-DB-2).
    pub fn capture_last_of_wal(&self) -> Result<bool, DbError> {
        let is_in_file = self.wal_is_in_file()? == Some(true) || self.doubt_abandoned_commit()?;
        self.mark_if_in_doubt()?;
        self.end_round();
        self.history.sync()?;
        if !is_in_file {
            self.keep_what_wal_has()?;
            self.begin_replacing()?;
        }
        Ok(!is_in_file)
    }

    /// Returns whether a database in a rollback mode has commits that are only in its WAL.
    ///
    /// Only litefs gives such a database a WAL. Its user expects the file to have all commits, and
    /// may remove the companions without a thought.
    #[must_use]
    pub fn has_commits_behind_file(&self) -> bool {
        let is_captured = |inner: &Writable| {
            inner.cursor.is_some_and(|cursor| cursor.frame_no > 0)
                && inner.file == FileState::Captured
        };
        self.status.is_writable()
            && self.files.is_behind_wal().unwrap_or(false)
            && matches!(self.wal_is_in_file(), Ok(Some(false)))
            && self
                .lock_if_writable()
                .is_some_and(|inner| is_captured(&inner))
    }

    /// Leaves the last commit in doubt if other nodes have it, the wal-index never showed it, and
    /// the database file has all commits before it (INV-HELD-2). Returns whether it is in doubt.
    ///
    /// A commit that was logged at a sync never is: the files win, if a script removes the WAL.
    fn doubt_abandoned_commit(&self) -> Result<bool, DbError> {
        let Some(mut inner) = self.state.lock().into_role() else {
            return Ok(false);
        };
        let Some(pending) = inner.pending() else {
            return Ok(false);
        };
        let Some(file) = View::open(self.paths, false)? else {
            return Ok(false);
        };
        let sums = file.checksums()?;
        let is_abandoned = sums.total() == pending.before.post_apply_checksum;
        if is_abandoned {
            self.doubt_pending(&mut inner);
        }
        Ok(is_abandoned && matches!(pending.guard, Guard::Writes))
    }

    /// Returns the checksum of the database file alone. Reads only pages that the WAL has too.
    fn checksum_without_wal(&self, inner: &Content, view: &View) -> Result<Checksum, DbError> {
        let io = || DbError::io("read", &self.paths.main);
        let len = view.main().metadata().map_err(io())?.len();
        let in_file = u32::try_from(len / u64::from(view.page_size.get())).unwrap_or(u32::MAX);
        let mut of_file = inner.checksums.clone();
        let mut page = vec![0; view.page_size.len()];
        for pgno in view.wal_pages().filter(|p| p.get() <= in_file) {
            view.page_in_file(pgno, &mut page).map_err(io())?;
            of_file.set(pgno, page_checksum(pgno, &page));
        }
        of_file.truncate(in_file);
        Ok(of_file.total())
    }

    /// Saves the transactions that only the WAL has as diverged. Removing the WAL undoes them on
    /// all nodes.
    fn keep_what_wal_has(&self) -> Result<(), DbError> {
        let mut locked = self.state.lock();
        let inner = locked.content();
        if inner.page_count == 0 || inner.file.is_replaced() || inner.file.is_provisional() {
            return Ok(()); // the WAL's database is gone, or still being copied
        }
        let Some(view) = View::open(self.paths, true)? else {
            return Ok(());
        };
        if inner.page_size != Some(view.page_size) || view.page_count != inner.page_count {
            return Ok(());
        }
        let of_file = self.checksum_without_wal(inner, &view)?;
        if of_file == inner.checksums.total() {
            return Ok(());
        }
        let fork = self.log.newest_first().map_while(Result::ok);
        let fork = fork
            .map(|record| record.meta.pre_apply_pos())
            .find(|pos| pos.post_apply_checksum == of_file);
        self.history.diverged().save_diverged(&Divergence {
            reason: Reason::Replaced,
            last: inner.pos,
            fork,
            winner: None,
            note: Some("the WAL was removed or emptied, and it had transactions that the database file lacks"),
        })?;
        tracing::warn!(
            db = %self.name, wal = %self.paths.wal.display(), pos = %inner.pos,
            "a program is removing or emptying a WAL whose transactions are not in the database \
             file: they are undone on all nodes, and kept (`litefs lost list`); a start script \
             should leave the files beside a database alone"
        );
        Ok(())
    }

    /// Returns `None` if a comparison of all pages is due. That may come before the WAL goes.
    fn wal_is_in_file(&self) -> Result<Option<bool>, DbError> {
        let Some(mut inner) = self.lock_if_writable() else {
            return Ok(Some(true));
        };
        if inner.in_doubt().is_some() {
            return Ok(Some(true));
        }
        self.capture_wal_locked(&mut inner)?;
        let Some(view) = View::open(self.paths, true)? else {
            return Ok(Some(true));
        };
        let io = || DbError::io("read", &self.paths.main);
        let stamp = Stamp::of(view.main()).map_err(io())?;
        let len = view.page_size.len_of(inner.page_count);
        if inner.trouble.is_some() {
            return Ok(None);
        }
        if inner.page_size != Some(view.page_size) {
            return Ok(Some(true)); // compared in any case
        }
        if stamp.size != len || inner.file.is_provisional() {
            return Ok(Some(false));
        }
        if self.wal_went_back(&inner, &view)? {
            return Ok(Some(false));
        }
        let mut page = vec![0; view.page_size.len()];
        for pgno in view.wal_pages().filter(|p| p.get() <= inner.page_count) {
            view.page_in_file(pgno, &mut page).map_err(io())?;
            if inner.checksums.get(pgno) != Some(page_checksum(pgno, &page)) {
                return Ok(Some(false));
            }
        }
        inner.stamp = Some(stamp);
        self.damage.note_at_rest(&inner);
        Ok(Some(true))
    }

    /// Returns whether captured frames are no longer valid. A program other than SQLite wrote the
    /// WAL then.
    fn wal_went_back(&self, inner: &Writable, view: &View) -> Result<bool, DbError> {
        let Some(captured) = inner.cursor else {
            return Ok(false);
        };
        Ok(match view.wal_end {
            Some((header, end)) => {
                (header.salts.0, header.salts.1) == (captured.salt1, captured.salt2)
                    && end.frame_no < captured.frame_no
            }
            None => captured.frame_no > 0 && current_len(&self.paths.wal) > 1,
        })
    }

    /// Empties the WAL of a database in a rollback mode, except for one byte. Returns `false` and
    /// does nothing for other databases.
    ///
    /// SQLite would take an empty WAL for none. New connections would then use a journal, beside
    /// those that go on with the WAL.
    ///
    /// # Errors
    /// Disk.
    pub fn empty_wal_visibly(&self) -> Result<bool, DbError> {
        if !self.programs.is_index_open() || !self.files.is_behind_wal().unwrap_or(false) {
            return Ok(false);
        }
        let (disk, step) = (&self.node.disk, steps::role::EMPTY_WAL);
        disk.open(step, &self.paths.wal, OpenMode::Write)
            .and_then(|wal| disk.set_len(step, &wal, 1))
            .map_err(DbError::io("truncate", &self.paths.wal))?;
        Ok(true)
    }
}
