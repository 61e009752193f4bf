//! Judges the pages of a primary that differ from its log at a start, and that the log cannot
//! restore.
//!
//! | the pages | verdict |
//! |---|---|
//! | no program can have written them since the log's end | damage |
//! | have frames in the WAL, are new or free, or came with a file that a program put there | a commit |
//! | look like damage, and SQLite finds the database malformed | damage |
//! | any others | a commit, but other nodes keep what it overwrites |
//!
//! INV-ROT-3: a change that may be damage does not continue the history. The log is reset and the
//! ancestors are forgotten, so each other node gets a snapshot and keeps its own copy.

use std::collections::BTreeSet;

use litefs_ltx::{Pgno, Pos, page_checksum};
use rusqlite::config::DbConfig;
use rusqlite::{Connection, ErrorCode, OpenFlags};

use crate::files::view::cursor_of;
use crate::log::{Older, RecordMeta};
use crate::{DbError, PageChecksums, Recovery, View, Writable, steps};

impl Recovery<'_> {
    /// Lists the damaged pages, and captures the other changes as one transaction. `is_log_whole`
    /// says that the files have no commit beyond the log.
    pub(super) fn settle_differences(
        &self,
        inner: &mut Writable,
        is_log_whole: bool,
        why: &str,
    ) -> Result<(), DbError> {
        let Some(view) = View::open_as(self.paths, true, inner.page_size)? else {
            return Ok(());
        };
        let mut actual = view.checksums()?;
        let is_comparable = inner.page_size == Some(view.page_size) && !inner.is_damaged();
        let mut is_explained = inner.file.is_replaced() || inner.page_count == 0;
        if is_comparable && !is_explained {
            let mut pages = self.primary.differing_pages_in_use(inner, &view, &actual)?;
            for pgno in view.wal_pages() {
                pages.remove(&pgno);
            }
            let damaged = match is_log_whole && view.page_count == inner.page_count {
                true => pages.clone(),
                false => self.malformed_pages(inner, &view, &actual, &pages),
            };
            is_explained = damaged == pages;
            self.damage.note_differing(inner, &actual, &damaged);
            self.damage.overlook_damage(inner, &mut actual);
        }
        if actual.total() == inner.pos.post_apply_checksum && view.page_count == inner.page_count {
            (inner.cursor, inner.stamp) = (cursor_of(&view), self.files.stamp());
            return Ok(());
        }
        if why == super::primary::LOST {
            self.history.note_uncounted(inner.pos.txid.next());
        }
        if is_explained {
            tracing::warn!(
                db = %self.name, path = %self.paths.main.display(), pos = %inner.pos,
                "{why}, it is captured as one transaction"
            );
            self.primary.capture_view(inner, true)?;
            // Otherwise the next start could find the log's old end, whose cursor points into
            // frames of another history.
            return self.history.sync();
        }
        tracing::warn!(
            db = %self.name, path = %self.paths.main.display(), pos = %inner.pos,
            "{why}, it is captured as one transaction; a damaged page would look the same, so \
             other nodes keep their copies (`litefs lost list` there)"
        );
        self.begin_history_at(inner, &view, actual)
    }

    /// Returns those of the differing `pages` that look like damage, if SQLite finds the database
    /// malformed: pages of zeros, or the only page that differs.
    fn malformed_pages(
        &self,
        inner: &Writable,
        view: &View,
        actual: &PageChecksums,
        pages: &BTreeSet<Pgno>,
    ) -> BTreeSet<Pgno> {
        let zeros = vec![0; view.page_size.len()];
        let is_alone = inner.checksums.differing_pages(actual).count() == 1;
        let is_odd = |p: &Pgno| is_alone || actual.get(*p) == Some(page_checksum(*p, &zeros));
        let odd: BTreeSet<Pgno> = pages.iter().copied().filter(is_odd).collect();
        match !odd.is_empty() && self.is_malformed() {
            true => odd,
            false => BTreeSet::new(),
        }
    }

    /// Asks SQLite, which changes no file. An error other than corruption counts as no.
    fn is_malformed(&self) -> bool {
        let had_wal = self.files.has_wal();
        let check = || -> rusqlite::Result<String> {
            let flags = OpenFlags::SQLITE_OPEN_READ_ONLY;
            let db = Connection::open_with_flags_and_vfs(&self.paths.main, flags, "unix-none")?;
            db.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
            // In this mode the wal-index is in private memory (sqlite.org/wal.html#noshm).
            db.pragma_update(None, "locking_mode", "exclusive")?;
            db.pragma_update(None, "ignore_check_constraints", true)?;
            db.query_row("PRAGMA quick_check(1)", [], |row| row.get(0))
        };
        let checked = check();
        if !had_wal {
            // SQLite creates an empty WAL even for a reader. One that stays does no harm.
            let _ = self.files.remove(steps::FOLD_REMOVE, "-wal");
        }
        match checked {
            // Only findings about the structure have this heading (`sqlite3Pragma` in pragma.c).
            Ok(finding) => finding.starts_with("*** in database"),
            Err(error) => error.sqlite_error_code() == Some(ErrorCode::DatabaseCorrupt),
        }
    }

    /// Resets the log to the state of the files, as the next transaction (INV-ROT-3).
    fn begin_history_at(
        &self,
        inner: &mut Writable,
        view: &View,
        actual: PageChecksums,
    ) -> Result<(), DbError> {
        litefs_base::disk::crash_point(steps::CAPTURE_SCAN);
        self.files.sync()?; // the log will have none of these pages
        self.repair.rescue_copies();
        // In WAL mode the files may be the older side, and then only the log has some commits.
        let older = match self.damage.damaged_count() > 0 || view.header.is_wal() {
            true => Older::Quarantine,
            false => Older::Remove,
        };
        inner.pos = Pos {
            txid: inner.pos.txid.next(),
            post_apply_checksum: actual.total(),
        };
        (inner.page_size, inner.page_count) = (Some(view.page_size), view.page_count);
        (inner.cursor, inner.stamp) = (cursor_of(view), self.files.stamp());
        inner.checksums = actual;
        let meta = RecordMeta {
            timestamp_ms: litefs_base::clock::wall_ms(),
            ..self.history.meta_here(inner)
        };
        self.history.note_own(inner.pos.txid.prev(), &meta);
        self.history.restart_log(&meta, older)
    }
}
