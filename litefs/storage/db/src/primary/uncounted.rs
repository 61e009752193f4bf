//! Tells damage from commits, when a comparison of all pages finds changes that left no trace.
//!
//! Each commit without a WAL changes the counter in page 1 (`pager_incr_changecounter` in pager.c).
//! So pages that differ beside an unchanged counter are damaged. There are these exceptions:
//!
//! | the writer | how litefs knows of it |
//! |---|---|
//! | a rollback, which leaves new bytes in the leaves of the free list | it reads that list |
//! | `locking_mode=EXCLUSIVE`, which counts its first commit only | a journal stays, or a commit left no trace |
//! | a checkpoint of a WAL that was unlinked | that WAL is open |
//! | a program other than SQLite | the flags of its `open` |
//!
//! Once a database has had one of the last three, its changes count as commits until the node
//! stops. A rollback removes the journal, so `Marker::Uncounted` records one that has stayed open.
//! It also records a capture beside a lock without a journal.
//!
//! The counter is not needed if each transaction since the last capture has synced its journal
//! (`synced`). A page that differs is then damaged unless one of those journals names it.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use litefs_ltx::Pgno;
use litefs_sqlite_format::journal;
use parking_lot::MappedMutexGuard;

use crate::files::content::FileState;
use crate::log::WalCursor;
use crate::{DbError, Marker, PageChecksums, Primary, Stamp, View, Writable};

impl Primary<'_> {
    /// Notes on disk whether litefs serves the journal that a program opens for writing. `is_kept`
    /// says that an earlier transaction has left the file.
    ///
    /// # Errors
    /// The disk fails.
    pub fn journal_opened(&self, is_served: bool, is_kept: bool) -> Result<(), DbError> {
        (self.programs.is_journal_served).store(is_served, Ordering::Release);
        (self.programs.syncs.lock()).journal_opened(litefs_base::clock::wall_ms() / 1000);
        let was_traced = self.programs.is_traced.load(Ordering::Acquire);
        let is_captured = |inner: MappedMutexGuard<'_, Writable>| {
            inner.trouble.is_none() && inner.stamp.is_some() && inner.stamp == self.files.stamp()
        };
        if was_traced && !is_served {
            self.files.unmark(Marker::Traced)?;
            self.programs.is_traced.store(false, Ordering::Release);
        } else if !was_traced
            && is_served
            && is_kept
            && self.lock_if_writable().is_some_and(is_captured)
        {
            self.history.sync()?;
            // First: the marker may be there after a failure too.
            self.programs.is_traced.store(true, Ordering::Release);
            self.files.mark(Marker::Traced)?;
        }
        Ok(())
    }

    /// Notes a program that keeps its journal open between transactions, before a scan captures its
    /// first commit. If it dies in a transaction, the rollback removes that journal. The commits
    /// since the last scan would then look like damage.
    ///
    /// A journal that litefs serves needs no note, because each of its commits is captured. The note
    /// would make the next commit compare all pages, and take damage for a part of it.
    pub(super) fn note_kept_journal(&self) -> Result<(), DbError> {
        let is_served = self.programs.is_journal_served.load(Ordering::Acquire);
        match self.files.is_journal_open() && !is_served {
            true => self.note_kept_lock(),
            false => Ok(()),
        }
    }

    /// Notes a program that may keep its lock, before a scan captures the commit that has changed
    /// the counter. A start would otherwise take its later commits for damage.
    pub(super) fn note_kept_lock(&self) -> Result<(), DbError> {
        match self.files.is_marked(Marker::Uncounted) {
            true => Ok(()),
            false => self.files.mark(Marker::Uncounted),
        }
    }

    /// Ends that note once the journal is gone and its commits are captured. Otherwise later damage
    /// would count as a commit.
    pub(crate) fn forget_kept_journal(&self, inner: &Writable) -> Result<(), DbError> {
        if !self.files.is_marked(Marker::Uncounted)
            || self.paths.journal.exists()
            || inner.stamp != self.files.stamp()
        {
            return Ok(());
        }
        self.history.sync()?;
        self.files.unmark(Marker::Uncounted)
    }

    /// Returns whether a journal shows, at a start, that the files may have commits which changed no
    /// counter and which the log lacks.
    ///
    /// Capture syncs the log at each such commit that it sees. It sees those of a journal that it
    /// serves, and those that truncate the journal. A damaged log may have lost any of them.
    pub(crate) fn may_have_uncounted_commits(&self, is_log_damaged: bool) -> bool {
        let is_traced = self.programs.is_traced.load(Ordering::Acquire);
        self.files.is_marked(Marker::Uncounted)
            || (self.paths.journal.metadata())
                .is_ok_and(|journal| is_log_damaged || journal.len() > 0 && !is_traced)
    }

    /// Returns whether each write since the last capture has changed the counter.
    fn are_writes_counted(&self, inner: &Writable) -> bool {
        !self.programs.has_uncounted_writer.load(Ordering::Acquire)
            && inner.file == FileState::Captured
            && inner.trouble.is_none()
            && !self.paths.journal.exists()
            && !self.files.is_marked(Marker::Uncounted)
            && !self.programs.has_unlinked_wal()
    }

    /// Returns whether page 1 is unchanged, or is the only change and has the log's counter.
    fn has_same_counter(
        &self,
        inner: &Writable,
        view: &View,
        actual: &PageChecksums,
    ) -> Result<bool, DbError> {
        Ok(actual.get(Pgno::ONE) == inner.checksums.get(Pgno::ONE)
            || inner.checksums.differing_pages(actual).eq([Pgno::ONE])
                && self.history.commits_ahead(inner, &view.header)? == Some(0))
    }

    /// Lists the changed pages as damaged, if SQLite cannot have written them. Returns whether it
    /// did. `actual` has the checksums of `view` at `stamp`, a moment between two transactions.
    pub(super) fn note_uncounted(
        &self,
        inner: &Writable,
        view: &View,
        actual: &PageChecksums,
        stamp: Stamp,
    ) -> Result<bool, DbError> {
        if self.files.has_wal_bytes() {
            return Ok(false);
        }
        let suspects = match self.pages_outside_journals(inner, view, actual, stamp) {
            Some(pages) if pages.is_empty() => return Ok(false),
            Some(pages) => pages,
            None if self.is_unwritten_by_counter(inner, view, actual)? => {
                inner.checksums.differing_pages(actual).collect()
            }
            None => {
                if !self.paths.journal.exists() && !view.header.is_wal() {
                    self.programs.expect_uncounted_writes();
                }
                return Ok(false);
            }
        };
        let in_use = self.differing_pages_in_use(inner, view, actual);
        // A program may have gone on, and changed the free list.
        self.check_unchanged(stamp)?;
        let pages = &suspects & &in_use?;
        self.damage.note_differing(inner, actual, &pages);
        Ok(!pages.is_empty())
    }

    /// Returns whether the counter shows that no transaction has committed since the last capture.
    fn is_unwritten_by_counter(
        &self,
        inner: &Writable,
        view: &View,
        actual: &PageChecksums,
    ) -> Result<bool, DbError> {
        Ok(
            (inner.page_size, inner.page_count) == (Some(view.page_size), view.page_count)
                && self.has_same_counter(inner, view, actual)?
                && self.are_writes_counted(inner),
        )
    }

    /// Returns the logged pages that differ and that no journal names, if the journals of all
    /// transactions since the last capture are known (INV-JOURNAL-1).
    fn pages_outside_journals(
        &self,
        inner: &Writable,
        view: &View,
        actual: &PageChecksums,
        stamp: Stamp,
    ) -> Option<BTreeSet<Pgno>> {
        let is_followed = inner.file == FileState::Captured
            && inner.trouble.is_none()
            && inner.page_size == Some(view.page_size);
        let syncs = self.programs.syncs.lock();
        let written = syncs.written(inner.stamp.filter(|_| is_followed)?, stamp)?;
        let page_count = inner.page_count.min(view.page_count);
        let differing = inner.checksums.differing_pages(actual);
        let is_outside = |pgno: &Pgno| pgno.get() <= page_count && !written.contains(pgno);
        Some(differing.filter(is_outside).collect())
    }

    /// Lists page 1 as damaged, if it is the only page that differs in a file without a header.
    fn note_lost_header(&self, inner: &Writable, actual: &mut PageChecksums) {
        if inner.page_count > 1
            && self.are_writes_counted(inner)
            && inner.checksums.differing_pages(actual).eq([Pgno::ONE])
        {
            self.damage
                .note_differing(inner, actual, &[Pgno::ONE].into());
            self.damage.overlook_damage(inner, actual);
        }
    }

    /// Returns the logged pages that differ in `actual`, without the leaves of the free list.
    pub(crate) fn differing_pages_in_use(
        &self,
        inner: &Writable,
        view: &View,
        actual: &PageChecksums,
    ) -> Result<BTreeSet<Pgno>, DbError> {
        let leaves = match view.header.is_wal() {
            true => BTreeSet::new(),
            false => journal::freelist_leaves(&**view.main())
                .map_err(DbError::io("read", &self.paths.main))?,
        };
        let page_count = inner.page_count.min(view.page_count);
        let differing = inner.checksums.differing_pages(actual);
        Ok(differing
            .filter(|pgno| pgno.get() <= page_count && !leaves.contains(pgno))
            .collect())
    }

    /// Returns the page checksums and the WAL cursor of an encrypted file, if its pages match the
    /// log (see `Damage::is_as_logged`). May record page 1 as damaged, if the file has no readable
    /// header and only that page differs.
    pub(crate) fn read_encrypted(
        &self,
        inner: &Writable,
    ) -> Result<Option<(PageChecksums, Option<WalCursor>)>, DbError> {
        (self.damage).is_as_logged(inner, |sums| self.note_lost_header(inner, sums))
    }
}
