//! Grants writes: litefs leaves the files as SQLite would, and releases SQLite's locks.

use crate::base::disk::crash_point;
use crate::db::files::markers::Marker;
use crate::db::replica::readers::Readers;
use crate::db::state::Access;
use crate::db::{Db, DbError, Inner, Stamp, steps};

type Step = fn(&Db) -> Result<(), DbError>;

impl Db {
    /// Syncs the pages that this node wrote as a replica, when it relied on the log.
    ///
    /// INV-ROLE-7: they are on disk before this node counts as a primary. Programs sync only their
    /// own writes, and after a power cut a primary's files win if they are newer than the log. If
    /// the files still lack pages of the log, a marker says so.
    ///
    /// # Errors
    /// The disk fails.
    pub fn prepare_for_writers(&self) -> Result<(), DbError> {
        let is_marked = self.unconfirmed_pos().is_some();
        let mut steps: Vec<Step> = vec![Db::settle_files];
        if is_marked {
            steps.push(|db| db.files.mark(Marker::Healing));
        }
        if let Err(error) = crate::base::parallel::try_each(&steps, |step| step(self)) {
            tracing::error!(db = %self.name, error = crate::base::chain(&error), "the files are behind the log");
            self.files.mark(Marker::Healing)?;
        } else if self.unconfirmed_pos().is_some()
            && !(is_marked && self.files.is_marked(Marker::Healing))
        {
            self.files.mark(Marker::Healing)?;
        }
        Ok(())
    }

    /// Returns whether a grant is unlikely to wait for the disk or for a program. This is a hint.
    #[must_use]
    pub fn is_quick_to_grant(&self) -> bool {
        const SLOW: [Marker; 4] = [
            Marker::Healing,
            Marker::Installing,
            Marker::Lent,
            Marker::DivergedSaved,
        ];
        self.inner.try_lock().is_some_and(|inner| {
            inner.unconfirmed_pos().is_none()
                && !inner.has_readers()
                && !is_unsynced(&inner)
                && !self.files.may_have_any(&SLOW)
        })
    }

    fn settle_files(&self) -> Result<(), DbError> {
        self.check_for_foreign_writes()?;
        if self.serves_readers() && self.reader_count() == 0 {
            self.release_readers()?;
        }
        let mut inner = self.lock();
        if self.is_writable() {
            return Ok(());
        }
        if inner.unconfirmed_pos().is_none() {
            // No node that the takeover asked has more than this snapshot.
            self.finish_delta(&mut inner)?;
        }
        self.finish_locked(&mut inner)?;
        if inner.is_damaged() {
            return Err(DbError::WrittenByProgram {
                path: self.paths.main.clone(),
            });
        }
        self.sync_for_writers(&mut inner)?;
        match inner.unconfirmed_pos().is_none() && self.files.is_marked(Marker::Healing) {
            true => self.files.end_healing(),
            false => Ok(()),
        }
    }

    /// Syncs the files of an idle replica early, so that a takeover need not wait for that.
    ///
    /// # Errors
    /// The disk fails.
    pub fn sync_idle(&self) -> Result<(), DbError> {
        let unsynced = |inner: &Inner| {
            let is_due = is_unsynced(inner);
            is_due.then(|| (inner.pos, self.files.stamp(), Stamp::at(&self.paths.wal)))
        };
        let Some(before) = self.inner.try_lock().and_then(|inner| unsynced(&inner)) else {
            return Ok(());
        };
        // Without the lock: databases become idle when their primary dies, and a takeover follows.
        self.files.sync()?;
        let mut inner = self.lock();
        if unsynced(&inner) == Some(before) {
            inner.read_only().synced = Some(inner.pos);
        }
        Ok(())
    }

    fn sync_for_writers(&self, inner: &mut Inner) -> Result<(), DbError> {
        if is_unsynced(inner) {
            self.files.sync()?;
            inner.read_only().synced = Some(inner.pos);
        }
        Ok(())
    }

    /// Gives the right to write to the programs that have the database open.
    ///
    /// # Errors
    /// The disk or the log fails. After `BehindLog` or `WrittenByProgram`, the database must be
    /// fetched again first.
    pub fn grant_writes(&self) -> Result<(), DbError> {
        self.settle_files()?;
        if !self.is_writable() {
            self.put_journal_aside()?;
        }
        let mut inner = self.lock();
        if self.is_writable() {
            return Ok(());
        }
        let was_unconfirmed = inner.unconfirmed_pos().is_some();
        if was_unconfirmed {
            // This also retries a commit that a full disk kept from the files.
            self.show_unconfirmed(&mut inner)?;
        }
        self.check_is_finished(&inner)?;
        if was_unconfirmed {
            self.files.sync()?;
            inner.read_only().synced = Some(inner.pos);
            self.files.unmark(Marker::Healing)?;
        }
        self.sync_for_writers(&mut inner)?;
        self.files.sync_and_unmark(Marker::Installing)?;
        crash_point(steps::role::PROMOTE);
        self.unmark_diverged_saved()?;
        if let Some(wal) = inner.replica_wal() {
            wal.write_header(&self.paths)?;
        }
        self.files.sync_and_unmark(Marker::Lent)?;
        let locks = self.become_writable(&mut inner);
        drop(inner);
        // Locks in user space outlive a close until its RELEASE, for which the kernel does not wait.
        if let Access::ReadOnly(state) = &locks
            && let Readers::Wal(wal) = &state.readers
        {
            wal.admit_writers();
        }
        Ok(())
    }
}

/// Returns whether litefs has written pages since it last synced the files.
pub(in crate::db) fn is_unsynced(inner: &Inner) -> bool {
    let read_only = inner.as_read_only().filter(|_| inner.page_count > 0);
    read_only.is_some_and(|read_only| read_only.synced != Some(inner.pos))
}
