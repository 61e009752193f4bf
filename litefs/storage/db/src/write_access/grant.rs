//! Grants writes: litefs leaves the files as SQLite would, and releases SQLite's locks.

use crate::replica::readers::Readers;
use crate::status::Loan;
use crate::{DbError, Inner, Marker, ReadOnly, WriteAccess, steps};
use litefs_base::disk::crash_point;

impl WriteAccess<'_> {
    /// Syncs the pages that this node wrote as a replica, when it relied on the log.
    ///
    /// INV-ROLE-7: they are on disk before this node counts as a primary. Programs sync only their
    /// own writes, and after a power cut a primary's files win if they are newer than the log. If
    /// the files still lack pages of the log, a marker says so.
    ///
    /// # Errors
    /// The disk fails.
    pub fn prepare_for_writers(&self) -> Result<(), DbError> {
        let is_marked = self.status.published().hidden.is_some();
        let settle: fn(&Self) -> Result<(), DbError> = Self::settle_files;
        let mut steps = vec![settle];
        if is_marked {
            steps.push(|this| this.files.mark(Marker::Healing));
        }
        if let Err(error) = litefs_base::parallel::try_each(&steps, |step| step(self)) {
            tracing::error!(db = %self.name, error = litefs_base::chain(&error), "the files are behind the log");
            self.files.mark(Marker::Healing)?;
        } else if self.status.published().hidden.is_some()
            && !(is_marked && self.files.is_marked(Marker::Healing))
        {
            self.files.mark(Marker::Healing)?;
        }
        Ok(())
    }

    /// Returns whether a grant is unlikely to wait for the disk or for a program. This is a hint.
    #[must_use]
    pub fn is_quick_to_grant(&self) -> bool {
        const SLOW: [Marker; 3] = [Marker::Healing, Marker::Installing, Marker::DivergedSaved];
        self.state.try_lock().is_some_and(|inner| {
            inner.hidden_pos().is_none()
                && !inner.has_readers()
                && !inner.as_read_only().is_some_and(ReadOnly::is_unsynced)
                && self.status.loan() != Loan::Lent
                && !self.files.may_have_any(&SLOW)
        })
    }

    fn settle_files(&self) -> Result<(), DbError> {
        self.replica.check_for_foreign_writes()?;
        if self.replica.serves_readers() && self.replica.reader_count() == 0 {
            self.replica.release_readers()?;
        }
        let mut locked = self.state.lock();
        let Some(inner) = locked.read_only() else {
            return Ok(());
        };
        if inner.hidden_pos().is_none() {
            // No node that the takeover asked has more than this snapshot.
            self.replica.finish_delta(inner)?;
        }
        self.replica.finish_locked(inner)?;
        if inner.is_damaged() {
            return Err(DbError::WrittenByProgram {
                path: self.paths.main.clone(),
            });
        }
        self.sync_for_writers(inner)?;
        match inner.hidden_pos().is_none() && self.files.is_marked(Marker::Healing) {
            true => self.files.end_healing(),
            false => Ok(()),
        }
    }

    fn sync_for_writers(&self, inner: &mut ReadOnly) -> Result<(), DbError> {
        if inner.is_unsynced() {
            self.files.sync()?;
            inner.synced = Some(inner.pos);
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
        if !self.status.is_writable() && !self.status.is_untouched() {
            self.put_journal_aside()?;
        }
        let mut locked = self.state.lock();
        let Some(inner) = locked.read_only() else {
            return Ok(());
        };
        self.programs.quiet.end_while_read_only()?; // INV-QUIET-1
        let was_hidden = inner.hidden_pos().is_some();
        if was_hidden {
            // This also retries a commit that a full disk kept from the files.
            self.replica.show_hidden(inner)?;
        }
        self.files.check_is_finished(inner)?;
        if was_hidden {
            self.files.sync()?;
            inner.synced = Some(inner.pos);
            self.files.unmark(Marker::Healing)?;
        }
        self.sync_for_writers(inner)?;
        self.files.sync_and_unmark(Marker::Installing)?;
        crash_point(steps::role::PROMOTE);
        self.history.diverged().unmark_diverged_saved()?;
        if let Some(wal) = inner.replica_wal() {
            wal.write_header(self.paths)?;
        }
        self.files.sync_and_unmark(Marker::Lent)?;
        if self.status.loan() == Loan::Lent {
            self.status.set_loan(Loan::None);
        }
        let locks = self.become_writable(&mut locked);
        drop(locked);
        // Locks in user space outlive a close until its RELEASE, for which the kernel does not wait.
        if let Inner::ReadOnly(state) = &locks
            && let Readers::Wal(wal) = &state.readers
        {
            wal.admit_writers();
        }
        Ok(())
    }
}
