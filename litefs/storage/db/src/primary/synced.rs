//! Finds the ends of transactions by SQLite's syncs, where neither a lock nor a request shows them.
//!
//! With `locking_mode=EXCLUSIVE` a program keeps its lock, and the kernel may serve all its writes.
//! An open transaction spills pages into the file, so a pause proves nothing. But unless
//! `synchronous` is OFF, SQLite does these things in each rollback mode (pager.c):
//!
//! | sync of | when | litefs learns |
//! |---|---|---|
//! | the journal | before a transaction first writes the database (`pagerStress`, `syncJournal`) | the state that the journal starts from |
//! | the database | only after the last write of a commit or rollback (`sqlite3PagerSync`) | a state that is not torn, and the pages that the journal names |
//!
//! INV-SYNC-1: beside a held write lock, a scan captures only a state that SQLite has synced, or
//! one beside a zeroed journal.
//!
//! A sync only notes the file's stamp. The watcher scans later, if the stamp is still the same. So
//! a burst of commits costs one scan. `uncaptured` covers the programs that do not sync.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use litefs_fuse::Current;
use litefs_sqlite_format::journal;

use crate::error::open_if_found;
use crate::programs::syncs::Nonce;
use crate::{COARSE_TICK, DbError, Marker, Primary, Stamp, Writable};
use litefs_base::files::read_full;

/// The header has this field also before its magic is written (`writeJournalHdr` in pager.c).
const NONCE_OFFSET: u64 = 12;
const TICK_POLL: Duration = Duration::from_micros(200);

impl Primary<'_> {
    /// Learns that SQLite has synced the journal. The program waits meanwhile.
    ///
    /// # Errors
    /// The disk or the log fails. The watcher tries again.
    pub fn journal_synced(&self) -> Result<(), DbError> {
        if self.programs.is_journal_served.load(Ordering::Acquire)
            || self.programs.syncs.lock().skips_transaction
        {
            return Ok(());
        }
        if let Some(nonce) = self.journal_nonce()
            && self.programs.syncs.lock().begin_of(nonce).is_none()
            && let Some(stamp) = self.files.stamp()
        {
            self.programs.syncs.lock().begin(nonce, stamp);
        }
        self.capture_if_overdue()
    }

    /// Learns that SQLite has synced the database file. The program waits meanwhile.
    ///
    /// # Errors
    /// The disk or the log fails. The watcher tries again.
    pub fn file_synced(&self) -> Result<(), DbError> {
        let is_skipped = std::mem::take(&mut self.programs.syncs.lock().skips_transaction)
            || self.programs.is_journal_served.load(Ordering::Acquire);
        if is_skipped && self.files.has_begun_journal() || self.files.has_wal_bytes() {
            return Ok(()); // a transaction whose commit point follows, or a checkpoint
        }
        let Some(main) = open_if_found(&self.paths.main, Current::open)? else {
            return Ok(());
        };
        let stamp = Stamp::of(&main).map_err(DbError::io("stat", &self.paths.main))?;
        let is_past = || stamp.is_past(&main, self.node.has_passthrough());
        if let Some((file, header)) = self.hot_journal()? {
            // Its commit point follows, so the program need not wait for the clock.
            if is_past()
                && let Ok(mut changed) = journal::changed_pages(&file, header.initial_page_count)
            {
                changed.journaled_or_new.append(&mut changed.leaves);
                let journal = (header.nonce.to_be_bytes(), changed.journaled_or_new);
                self.programs.syncs.lock().end(stamp, Some(journal));
            }
            return Ok(());
        }
        self.programs.expect_uncounted_writes();
        let releases_lock = self.programs.syncs.lock().count_commit(stamp);
        let began = Instant::now();
        while !is_past() {
            if releases_lock {
                // The free lock shows its ends. A wait would allow it one commit in each tick.
                return Ok(());
            }
            if began.elapsed() > COARSE_TICK {
                // The stamp would not show the next write, so no later scan can rely on it.
                return self.capture_at_sync();
            }
            #[expect(clippy::disallowed_methods, reason = "outwaits a clock")]
            std::thread::sleep(TICK_POLL);
        }
        self.programs.syncs.lock().end(stamp, None);
        self.capture_if_overdue()
    }

    /// Captures the commit of a program without a journal file, which is about to sync the database
    /// file. Returns `false` if the sync belongs to a journal's transaction or to a checkpoint.
    ///
    /// With `journal_mode` MEMORY or OFF, this sync is the only request that can delay the commit
    /// or fail it (`sqlite3PagerCommitPhaseOne` in pager.c).
    ///
    /// # Errors
    /// The disk or the log fails, writes are revoked, or a commit is in doubt.
    pub fn capture_unjournaled(&self) -> Result<bool, DbError> {
        if self.files.has_begun_journal() || self.files.has_wal_bytes() {
            return Ok(false);
        }
        let mut inner = self.lock_if_writable().ok_or(DbError::WritesRevoked)?;
        self.check_not_in_doubt(&inner)?;
        self.programs.expect_uncounted_writes();
        self.note_kept_lock()?;
        self.capture_view(&mut inner, false).map(|_| true)
    }

    /// Captures a synced transaction before a truncation changes its stamp. SQLite shrinks the file
    /// after the sync (`pager_end_transaction` in pager.c).
    ///
    /// # Errors
    /// The disk or the log fails.
    pub fn capture_synced(&self) -> Result<(), DbError> {
        let is_noted = !self.programs.syncs.lock().is_empty();
        match is_noted && (self.files.stamp()).is_some_and(|stamp| self.is_synced_end(stamp)) {
            true => self.capture_untraced(None).map(drop),
            false => Ok(()),
        }
    }

    fn capture_at_sync(&self) -> Result<(), DbError> {
        let Some(mut inner) = self.lock_if_writable().filter(|it| it.in_doubt().is_none()) else {
            return Ok(());
        };
        self.note_kept_lock()?;
        self.capture_view(&mut inner, false).map(drop)
    }

    /// Scans while the program waits, if it has left the watcher no pause for too long.
    fn capture_if_overdue(&self) -> Result<(), DbError> {
        match self.status.uncaptured.is_overdue() {
            true => self.capture_synced(),
            false => Ok(()),
        }
    }

    /// Returns whether the file is as a transaction has left it that has synced and is over.
    pub(super) fn is_synced_end(&self, stamp: Stamp) -> bool {
        (self.programs.syncs.lock()).is_end(stamp, || self.journal_nonce())
    }

    /// Returns whether commits that litefs has not seen may lie before the transaction of a hot
    /// journal. Only a commit writes the counter, because SQLite never spills page 1.
    pub(super) fn may_hide_commits(&self, inner: &Writable, stamp: Stamp) -> bool {
        let nonce = self.journal_nonce();
        let begin = nonce.and_then(|nonce| self.programs.syncs.lock().begin_of(nonce));
        !self.programs.is_journal_served.load(Ordering::Acquire)
            && self.files.is_journal_open()
            && inner.stamp.is_some_and(|captured| match begin {
                Some(begin) => begin != captured,
                None => {
                    captured.counter != stamp.counter || self.files.is_marked(Marker::Uncounted)
                }
            })
    }

    /// Notes that the log has the file as it is at `stamp`.
    pub(super) fn note_captured(&self, inner: &mut Writable, stamp: Stamp) {
        self.programs.syncs.lock().captured(inner.stamp, stamp);
        inner.stamp = Some(stamp);
        self.status.uncaptured.clear();
    }

    fn journal_nonce(&self) -> Option<Nonce> {
        let mut nonce = Nonce::default();
        let file = File::open(&self.paths.journal).ok()?;
        file.read_exact_at(&mut nonce, NONCE_OFFSET).ok()?;
        Some(nonce)
    }

    fn hot_journal(&self) -> Result<Option<(File, journal::JournalHeader)>, DbError> {
        let Some(file) = open_if_found(&self.paths.journal, File::open)? else {
            return Ok(None);
        };
        let mut head = [0; journal::JOURNAL_HEADER_LEN];
        let len =
            read_full(&file, &mut head, 0).map_err(DbError::io("read", &self.paths.journal))?;
        let header = journal::JournalHeader::parse(&head[..len]);
        Ok(header.ok().map(|header| (file, header)))
    }
}
