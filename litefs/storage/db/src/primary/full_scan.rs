//! Compares every page with the last captured state. This is always correct, and costs a read of
//! the whole file.
//!
//! It captures the changes that leave no trace:
//! - commits with `journal_mode` MEMORY or OFF;
//! - a database that was copied into the mount;
//! - a commit in PERSIST mode whose journal the kernel served;
//! - a WAL that went back to an earlier state;
//! - writes made while the daemon was down.

use std::time::Instant;

use litefs_fuse::Current;
use litefs_ltx::Pgno;

use super::commit::Range;
use super::page_buffer::PageBuffer;
use super::stand_in::Found;
use crate::error::open_if_found;
use crate::files::content::FileState;
use crate::files::inspect::JournalState;
use crate::files::view::cursor_of;
use crate::log::WalCursor;
use crate::status::LastScan;
use crate::{
    Busy, COARSE_TICK, DbError, PageChecksums, Primary, Stamp, UNCAPTURED_ADVICE, View, Writable,
    steps,
};
use litefs_base::complaint::is_news;

/// The most bytes of changed pages in one range, whatever the memory budget.
pub(crate) const MAX_RANGE_LEN: usize = 64 << 20;

/// The result of a scan for writes that left no trace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scanned {
    /// Everything is captured.
    Clean,
    /// A transaction with a journal is under way. Its commit point captures it.
    Traced,
    /// A transaction is under way, or its traces are not gone: look again later.
    Busy,
    /// No whole database has the name: look again later.
    StandIn,
}

impl Primary<'_> {
    /// Captures what was written without a trace, if the database is at a transaction boundary.
    ///
    /// `nobody_writes` returns whether SQLite's write locks are free. It is called before and after
    /// the scan. If the file did not change either, the scan saw a state between two transactions.
    /// A journal header that stays zeroed proves the same, because SQLite writes it before the
    /// database. So does the stamp of SQLite's last sync (`synced`).
    ///
    /// # Errors
    /// The disk or the log fails.
    pub fn capture_untraced(
        &self,
        nobody_writes: Option<&dyn Fn() -> bool>,
    ) -> Result<Scanned, DbError> {
        let began = Instant::now();
        let before = (self.status.gate.is_on()).then(|| self.files.stamp());
        let scanned = self.scan_untraced(nobody_writes)?;
        if scanned == Scanned::Busy {
            self.note_uncaptured(nobody_writes.is_some_and(|ask| !ask()));
            return Ok(scanned);
        }
        self.status.uncaptured.clear();
        // Marks wait for a database that a program has emptied.
        let is_passed = || before.is_none() || self.is_unfinished();
        if scanned == Scanned::Clean || scanned == Scanned::StandIn && is_passed() {
            let stand_in = before.flatten().filter(|_| scanned == Scanned::StandIn);
            *self.status.last_scan.lock() = Some(LastScan { began, stand_in });
        }
        Ok(scanned)
    }

    /// Notes writes that a scan could not capture, and names the database if that lasts.
    fn note_uncaptured(&self, is_locked: bool) {
        let Some(stamp) = self.files.stamp() else {
            return;
        };
        let uncaptured = &self.status.uncaptured;
        let (was_named, is_gated) = (uncaptured.is_named(), self.status.gate.is_on());
        let stamp = (stamp, stamp.is_settled(self.node.has_passthrough()));
        uncaptured.note(stamp, is_locked, Instant::now(), |written_at| {
            let mut last = self.node.role.uncaptured_at.lock();
            *last = (*last).max(is_gated.then_some(written_at));
        });
        if !was_named && uncaptured.is_named() && is_news(self.name, UNCAPTURED_ADVICE) {
            tracing::warn!(db = %self.name, "not replicated: {UNCAPTURED_ADVICE}");
        }
    }

    fn scan_untraced(&self, nobody_writes: Option<&dyn Fn() -> bool>) -> Result<Scanned, DbError> {
        let Some(mut inner) = self.lock_if_writable() else {
            return Ok(Scanned::Clean);
        };
        if inner.in_doubt().is_some() {
            return Ok(Scanned::Clean);
        }
        if inner.trouble.is_some() {
            self.capture_wal_locked(&mut inner)?;
            if inner.trouble.is_none() || self.capture_view(&mut inner, true)? {
                inner.trouble = None;
                return Ok(Scanned::Clean);
            }
        }
        let Some(main) = open_if_found(&self.paths.main, Current::open)? else {
            return Ok(Scanned::Clean);
        };
        let stamp = Stamp::of(&main).map_err(DbError::io("stat", &self.paths.main))?;
        if inner.stamp == Some(stamp) && !inner.file.is_replaced() {
            if inner.file.is_provisional() && self.programs.is_index_open() {
                self.forget_provisional(&mut inner)?;
            }
            return Ok(Scanned::Clean);
        }
        if self.files.is_read_through_wal(&main) {
            // Only checkpoints write the file, and they copy frames that are captured.
            self.capture_wal_locked(&mut inner)?;
            let is_unknown = inner.file.is_replaced() || inner.page_count == 0;
            return match is_unknown || inner.file.is_provisional() {
                false => Ok(Scanned::Clean),
                true if is_unknown && self.programs.is_index_open() => Ok(Scanned::Busy),
                true => self.capture_still_view(&mut inner, stamp),
            };
        }
        self.scan_file(&mut inner, &main, stamp, nobody_writes)
    }

    /// Scans a database in a rollback mode whose file was written.
    fn scan_file(
        &self,
        inner: &mut Writable,
        main: &Current,
        stamp: Stamp,
        nobody_writes: Option<&dyn Fn() -> bool>,
    ) -> Result<Scanned, DbError> {
        let (before, is_synced) = (self.files.journal_state()?, self.is_synced_end(stamp));
        match before {
            JournalState::Zeroed(_) => self.note_kept_journal()?,
            _ if is_synced => self.note_kept_lock()?,
            JournalState::Hot if self.may_hide_commits(inner, stamp) => return Ok(Scanned::Busy),
            JournalState::Hot => return Ok(Scanned::Traced),
            JournalState::None => match nobody_writes.map(|ask| ask()) {
                Some(true) => {}
                Some(false) => return self.compare_locked(inner, stamp),
                None => return Ok(Scanned::Busy),
            },
        }
        let found = self.find(inner, false)?;
        let seen = match &found {
            Found::Whole(view) => Some((view, self.prepare_view(inner, view))),
            _ => None,
        };
        let is_between = is_synced
            || self.files.journal_state()? == before
                && nobody_writes.is_none_or(|ask| ask())
                && stamp.is_settled(self.node.has_passthrough());
        if !is_between || Stamp::of(main).map_err(DbError::io("stat", &self.paths.main))? != stamp {
            return Ok(Scanned::Busy);
        }
        let Some((view, seen)) = seen else {
            return match found {
                Found::StandIn(what) => self.handle_stand_in(inner, what, stamp),
                _ => {
                    self.forget_provisional(inner)?;
                    inner.stamp = Some(stamp);
                    Ok(Scanned::Clean)
                }
            };
        };
        let seen = match seen {
            // The file was truncated meanwhile, or is not complete yet.
            Err(DbError::Io { source, .. })
                if source.kind() == std::io::ErrorKind::UnexpectedEof =>
            {
                return Ok(Scanned::Busy);
            }
            seen => seen?,
        };
        match self.commit_seen(inner, view, seen, None) {
            Err(DbError::Locked {
                why: Busy::Writing, ..
            }) => return Ok(Scanned::Busy),
            committed => committed?,
        }
        self.forget_provisional(inner)?;
        self.note_captured(inner, stamp);
        if !is_synced {
            self.forget_kept_journal(inner)?;
        }
        Ok(Scanned::Clean)
    }

    /// Compares a file that a program keeps locked, once in each pause of its writes. A file with
    /// the log's pages has no commit to capture, as after a rollback or a truncation.
    fn compare_locked(&self, inner: &mut Writable, stamp: Stamp) -> Result<Scanned, DbError> {
        if inner.file != FileState::Captured
            || !stamp.is_settled(self.node.has_passthrough())
            || !self.status.uncaptured.take_comparison(stamp)
        {
            return Ok(Scanned::Busy);
        }
        let Found::Whole(view) = self.find(inner, false)? else {
            return Ok(Scanned::Busy);
        };
        // A read fails if the program truncates the file meanwhile.
        let is_as_logged = view.checksums().is_ok_and(|mut sums| {
            self.damage.overlook_damage(inner, &mut sums);
            sums.page_count() == inner.page_count && sums.total() == inner.pos.post_apply_checksum
        });
        if !is_as_logged || self.check_unchanged(stamp).is_err() {
            return Ok(Scanned::Busy);
        }
        self.note_captured(inner, stamp);
        Ok(Scanned::Clean)
    }

    /// Fails if a program has written the database file since `stamp`.
    pub(super) fn check_unchanged(&self, stamp: Stamp) -> Result<(), DbError> {
        match self.files.stamp() == Some(stamp) {
            true => Ok(()),
            false => Err(self.files.busy(Busy::Writing)),
        }
    }

    /// Compares all pages if the database file or its WAL was replaced. No program writes through
    /// the WAL yet.
    ///
    /// # Errors
    /// The disk or the log fails. The WAL must then not be used.
    pub fn capture_replaced(&self) -> Result<(), DbError> {
        let Some(mut inner) = self.state.lock().into_role() else {
            return Ok(());
        };
        if inner.file.is_replaced() && inner.in_doubt().is_none() {
            self.capture_view(&mut inner, true)?;
        }
        Ok(())
    }

    /// Compares a database that has a WAL, if neither file changes meanwhile. The result is
    /// provisional until SQLite uses the WAL, because a program may still be copying the files.
    fn capture_still_view(&self, inner: &mut Writable, stamp: Stamp) -> Result<Scanned, DbError> {
        let wal_stamp = || Stamp::at(&self.paths.wal);
        let before = wal_stamp();
        let view = match self.find(inner, true)? {
            Found::Whole(view) => view,
            Found::StandIn(what) => return self.handle_stand_in(inner, what, stamp),
            Found::Nothing | Found::AsCaptured => return Ok(Scanned::Busy),
        };
        let is_in_use = self.programs.is_index_open();
        let seen = self.prepare_view(inner, &view)?;
        let main_stamp = Stamp::of(view.main()).map_err(DbError::io("stat", &self.paths.main))?;
        let is_still = before.is_some_and(|s| s.is_settled(self.node.has_passthrough()))
            && before == wal_stamp();
        if !is_still || main_stamp != stamp || !stamp.is_settled(self.node.has_passthrough()) {
            return Ok(Scanned::Busy);
        }
        if !is_in_use {
            self.mark_provisional(inner)?;
        }
        let cursor = cursor_of(&view);
        self.commit_seen(inner, &view, seen, cursor)?;
        if is_in_use {
            self.forget_provisional(inner)?;
        }
        inner.stamp = Some(stamp);
        Ok(Scanned::Clean)
    }

    /// Captures the commits that can be found without SQLite's locks.
    ///
    /// # Errors
    /// The disk or the log fails.
    pub fn capture_now(&self) -> Result<(), DbError> {
        if !self.status.is_writable() {
            return Ok(());
        }
        self.capture_wal()?;
        if !self.is_captured() {
            self.capture_untraced(None)?;
        }
        Ok(())
    }

    /// Captures the commits that programs could see at `asked`, for a mark. Returns `false` if it
    /// may have left one out. A database that is named as a problem holds no mark up, and
    /// `NodeRole::uncaptured_at` stops the responses that may have written it (INV-SYNC-2).
    ///
    /// # Errors
    /// The disk or the log fails.
    pub fn capture_visible(&self, asked: Instant) -> Result<bool, DbError> {
        Ok(self.capture_before(asked)? || self.status.has_uncaptured_writes())
    }

    /// Captures the commits that programs could see at `asked`, and waits for the watcher if
    /// needed. Returns `false` once the database is named as a problem, or at `until`.
    ///
    /// # Errors
    /// The disk or the log fails.
    pub fn wait_for_commits(&self, asked: Instant, until: Instant) -> Result<bool, DbError> {
        while !self.capture_before(asked)? {
            if self.status.has_uncaptured_writes() || Instant::now() >= until {
                return Ok(false);
            }
            #[expect(clippy::disallowed_methods, reason = "polls SQLite's locks")]
            std::thread::sleep(COARSE_TICK);
        }
        Ok(true)
    }

    /// Returns `false` if it may have left out a commit from before `asked`. The watcher finds
    /// those that need SQLite's locks.
    fn capture_before(&self, asked: Instant) -> Result<bool, DbError> {
        if !self.status.is_writable() || self.has_no_news() {
            return Ok(true);
        }
        if !self.try_capture_wal()? {
            return Ok(false);
        }
        if self.has_no_news() || self.is_captured() || self.has_no_commit_yet() {
            return Ok(true);
        }
        Ok(match self.capture_untraced(None)? {
            Scanned::Clean | Scanned::Traced => true,
            // The change may be complete, and wait only for its close or its drop.
            Scanned::StandIn => self.is_unfinished(),
            Scanned::Busy => self.status.last_scan.lock().is_some_and(|last| {
                last.began >= asked
                    || last.stand_in.is_some() && last.stand_in == self.files.stamp()
            }),
        })
    }

    /// Captures untraced writes before a program creates a journal or a WAL, which shows only later
    /// changes. That program holds SQLite's lock, so no other transaction is under way.
    ///
    /// # Errors
    /// The disk or the log fails. The file must then not be made.
    pub fn capture_before_journal(&self) -> Result<(), DbError> {
        let Some(mut inner) = self.lock_if_writable() else {
            return Ok(());
        };
        self.check_not_in_doubt(&inner)?;
        if inner.cursor.is_some_and(|c| c.frame_no > 0) && self.files.is_behind_wal()? {
            let wal = litefs_base::files::with_suffix(&self.paths.relative, "-wal");
            // Use another thread: the kernel locks the directory while a file is created in it.
            let node = self.files.node.clone();
            std::thread::spawn(move || {
                node.invalidate(|inv| {
                    inv.attributes(&wal);
                    inv.name(&wal);
                });
            });
            return Err(self.files.busy(Busy::BehindWal));
        }
        match Current::open(&self.paths.main).and_then(|main| Stamp::of(&main)) {
            Ok(stamp) if inner.stamp == Some(stamp) && !inner.file.is_replaced() => Ok(()),
            // A program may go on using a file that litefs cannot read as a database.
            Ok(_) => self.capture_view(&mut inner, false).map(drop),
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(()),
            Err(e) => Err(DbError::io("stat", &self.paths.main)(e)),
        }?;
        self.forget_kept_journal(&inner)
    }

    /// Compares all pages as readers see them, and captures those that changed. Returns `false` if
    /// a stand-in has replaced the database.
    pub(crate) fn capture_view(
        &self,
        inner: &mut Writable,
        with_wal: bool,
    ) -> Result<bool, DbError> {
        let view = match self.find(inner, with_wal)? {
            Found::Whole(view) => view,
            Found::StandIn(what) => {
                inner.note_stand_in(what);
                return Ok(inner.page_count == 0);
            }
            Found::Nothing | Found::AsCaptured => return Ok(true),
        };
        let seen = self.prepare_view(inner, &view)?;
        let stamp = seen.stamp;
        self.commit_seen(inner, &view, seen, cursor_of(&view))?;
        self.note_captured(inner, stamp);
        inner.stand_in = None;
        Ok(true)
    }

    pub(super) fn prepare_view(&self, inner: &Writable, view: &View) -> Result<Seen, DbError> {
        let io = || DbError::io("read", &self.paths.main);
        // Take the stamp first, so that it does not cover writes during the scan.
        let stamp = Stamp::of(view.main()).map_err(DbError::io("stat", &self.paths.main))?;
        let mut sums = view.checksums()?;
        self.damage.overlook_damage(inner, &mut sums); // INV-ROT-1
        if sums.page_count() < view.page_count {
            return Err(DbError::Incomplete {
                what: format!(
                    "{} of {} pages (a copy that is not finished, or a damaged file to be restored)",
                    sums.page_count(),
                    view.page_count
                ),
                path: self.paths.main.clone(),
            });
        }
        let changed: Vec<Pgno> = if inner.page_size == Some(view.page_size) {
            inner
                .checksums
                .differing_pages(&sums)
                .filter(|p| p.get() <= view.page_count)
                .collect()
        } else {
            (1..=view.page_count)
                .filter_map(Pgno::new)
                .filter(|p| *p != view.page_size.lock_pgno())
                .collect()
        };
        if changed.len() * view.page_size.len() > self.max_range_len(false) {
            return Ok(Seen {
                stamp,
                sums,
                changed,
                bytes: None,
            });
        }
        let (mut bytes, mut page) = (PageBuffer::default(), vec![0; view.page_size.len()]);
        for pgno in &changed {
            view.page(*pgno, &mut page).map_err(io())?;
            bytes.push(*pgno, &page);
        }
        Ok(Seen {
            stamp,
            sums,
            changed,
            bytes: Some(bytes),
        })
    }

    pub(super) fn commit_seen(
        &self,
        inner: &mut Writable,
        view: &View,
        seen: Seen,
        cursor: Option<WalCursor>,
    ) -> Result<(), DbError> {
        let stamp = seen.stamp;
        if !seen.changed.is_empty() && self.note_uncounted(inner, view, &seen.sums, stamp)? {
            drop(seen);
            let rest = self.prepare_view(inner, view);
            self.check_unchanged(stamp)?;
            let rest = rest?;
            return self.commit_judged(inner, view, rest, cursor);
        }
        self.commit_judged(inner, view, seen, cursor)
    }

    /// Logs the changed pages, of which none is known to be damaged.
    fn commit_judged(
        &self,
        inner: &mut Writable,
        view: &View,
        seen: Seen,
        cursor: Option<WalCursor>,
    ) -> Result<(), DbError> {
        if seen.changed.is_empty()
            && inner.page_count == view.page_count
            && inner.page_size == Some(view.page_size)
        {
            if cursor.is_some() {
                inner.cursor = cursor;
            }
            return self.forget_replaced(inner);
        }
        litefs_base::disk::crash_point(steps::CAPTURE_SCAN);
        let committed = match seen.bytes {
            Some(bytes) => {
                let range = Range {
                    page_size: view.page_size,
                    page_count: view.page_count,
                    tx_count: 1,
                    pages: bytes.into_pages(),
                    cursor,
                    is_forwarded: false,
                };
                self.commit_range(inner, range)
            }
            None => self.restart_at(inner, 1, seen.sums, view.page_size, view.page_count, cursor),
        };
        committed.and_then(|()| self.forget_replaced(inner))
    }

    /// Returns the most bytes of changed pages that become a range. A larger change resets the log,
    /// and travels as a snapshot.
    ///
    /// Two kinds of commit cannot be sent as a snapshot, so they may exceed the memory budget: a
    /// borrower's commit, and a commit whose WAL frames lack checksums (`is_unsigned`, see
    /// `primary::pending`).
    pub(super) fn max_range_len(&self, is_unsigned: bool) -> usize {
        match is_unsigned || self.status.is_borrowed() {
            true => MAX_RANGE_LEN,
            false => MAX_RANGE_LEN.min(self.node.memory.for_transaction()),
        }
    }

    /// Returns whether the database file is as it was when it was captured last.
    #[must_use]
    pub fn is_captured(&self) -> bool {
        let mut locked = self.state.lock();
        let inner = locked.content();
        inner.trouble.is_none()
            && !inner.file.is_replaced()
            && inner.stamp.is_some()
            && self.files.stamp() == inner.stamp
    }
}

/// Pages that differ, with their bytes unless they are too many for a range.
pub(crate) struct Seen {
    /// The database file before its pages were read.
    stamp: Stamp,
    sums: PageChecksums,
    pub(crate) changed: Vec<Pgno>,
    bytes: Option<PageBuffer>,
}
