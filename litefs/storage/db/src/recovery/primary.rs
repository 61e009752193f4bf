//! Makes the files and the log of a primary agree. The newer of the two wins (INV-DB-3).
//!
//! A commit does not wait for a sync of the log, so the log may be behind after a power cut.
//! Recovery finds the newer side like this:
//! - In WAL mode it compares salts. SQLite increments the first salt at each reset, and syncs it.
//! - In a rollback mode it compares the change counter, which every transaction increments.
//! - If the WAL is gone, or the end of the log names no WAL, the file is older if the log contains
//!   its state. This is safe because the log is synced before a WAL is removed or truncated.
//!
//! `unexplained` judges the pages that still differ after that.

use litefs_ltx::{Pgno, Txid, page_checksum};

use super::plan::LogHealth;
use super::saved_state::Restored;
use crate::files::content::StandIn;
use crate::files::rollback::Rollback;
use crate::files::view::cursor_of;
use crate::log::{self, Older, WalCursor};
use crate::primary::stand_in::Found;
use crate::{Content, DbError, Recovery, Trust, View, Writable};

/// How the files compare with the log's end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Age {
    Older,
    Same,
    Newer,
    /// The files are older only if the log contains their state. This holds because the log is
    /// synced before a WAL is removed.
    ///
    /// It applies when the salts cannot be compared. The WAL may never have reached the disk, or
    /// was removed after a checkpoint. Or damage left only LTX files in the log, which have no
    /// salts.
    OlderIfInLog,
}

/// A salt that is further away than this belongs to a new WAL, which has random salts.
const MAX_RESETS: i32 = 1 << 12;
/// More transactions than a log ever lost by damage to its end.
const SKIPPED_TXID_COUNT: u64 = 1 << 20;
/// Why the files of a primary have changes that its log lacks.
const REPLACED: &str = "database was replaced, or changed while litefs was stopped";
pub(super) const LOST: &str = "database has transactions that the log lost";

impl Recovery<'_> {
    pub(super) fn recover_primary(
        &self,
        inner: &mut Writable,
        trust: Trust,
        restored: &Restored,
        is_log_right: bool,
        journal: Rollback,
    ) -> Result<(), DbError> {
        let is_clean = trust == Trust::CleanEnd && inner.page_count > 0;
        let is_as_left = is_clean && self.files.stamp() == restored.end_stamp;
        // A power cut may keep a checkpoint, and lose the time that it gave the file.
        let is_untouched = !inner.file.is_replaced()
            && (trust != Trust::Nothing || !self.files.has_wal_bytes())
            && (is_as_left || self.damage.is_as_noted(inner));
        let is_replaced = is_clean && !is_as_left;
        let has_unwritten_commit = self.wal_ends_before_log(inner)?;
        if trust.covers_files()
            && !is_replaced
            && !has_unwritten_commit
            && inner.page_count > 0
            && self.capture_tail(inner, is_untouched)?
        {
            return Ok(());
        }
        inner.trouble = None;
        if journal == Rollback::Left {
            inner.trouble = Some("a transaction of several databases was under way".into());
            return Ok(());
        }
        // A primary's files are older than its log only after lost writes or a rollback. A logged
        // commit outlasts its rollback, because replicas may show it.
        let cannot_be_older = match journal {
            Rollback::Final => trust != Trust::Nothing,
            Rollback::None => trust.covers_files() && !self.lacks_last_commit(inner)?,
            Rollback::Done | Rollback::Left => false,
        };
        let is_replaced = is_replaced && !is_untouched || inner.file.is_replaced();
        let mut age = match is_replaced || cannot_be_older {
            true => Age::Newer,
            false => self.age_of_files(inner)?,
        };
        if is_log_right || has_unwritten_commit {
            // The files may be between the old and the new state. Only the log is reliable.
            age = Age::Older;
        }
        let is_log_whole = is_log_right
            || is_untouched && !self.has_wal_frames()?
            || !is_replaced
                && journal != Rollback::Final
                && self.has_only_logged_commits(inner, restored.log)?;
        let view = match self.primary.find(inner, true)? {
            Found::Whole(view) => Some(view),
            Found::StandIn(StandIn::Part) => View::open(self.paths, true)?,
            Found::StandIn(StandIn::Foreign) if is_untouched && !self.files.has_wal_bytes() => {
                return self.settle_differences(inner, true, LOST);
            }
            _ => None,
        };
        match view {
            Some(view) => {
                let why = if is_replaced { REPLACED } else { LOST };
                self.compare_with_log(inner, view, age, is_log_whole, why)
            }
            None if inner.page_count > 0 => self.rebuild_from_log(inner),
            None => Ok(()),
        }
    }

    /// Compares all pages. `is_log_whole` says that the files have no commit beyond the log, except
    /// in frames of the WAL.
    fn compare_with_log(
        &self,
        inner: &mut Writable,
        view: View,
        mut age: Age,
        is_log_whole: bool,
        why: &str,
    ) -> Result<(), DbError> {
        let is_whole = view.is_whole();
        let actual = view.checksums()?;
        // The WAL's frames go on top of the page checksums. Without those, the range would get a
        // wrong checksum.
        if age == Age::Same
            && let Some(expected) = self.expected_pages(inner, view.page_size, &actual)?
        {
            inner.checksums = expected;
            self.primary.capture_each_commit(inner)?;
        }
        if actual.total() == inner.pos.post_apply_checksum && view.page_count == inner.page_count {
            inner.checksums = actual;
            (inner.cursor, inner.stamp) = (cursor_of(&view), self.files.stamp());
            return self.primary.forget_replaced(inner);
        }
        drop(view);
        if age == Age::OlderIfInLog {
            age = if self.is_in_log(actual.total()) {
                Age::Older
            } else {
                Age::Newer
            };
        }
        if age != Age::Newer && self.heal_from_log(inner, &actual)? {
            return Ok(());
        }
        if !is_whole {
            return self.recover_part(inner, &actual);
        }
        if self.log.end().is_none() {
            tracing::info!(db = %self.name, path = %self.paths.main.display(), "database is new here, it is captured as one transaction");
            return self.primary.capture_view(inner, true).map(drop);
        }
        if age == Age::Older && is_log_whole {
            self.restore_from_log(inner, &actual, true)?;
        }
        self.settle_differences(inner, is_log_whole, why)
    }

    /// Returns whether the files are at a commit that the log has, or in the WAL that follows it.
    ///
    /// Files that are older than the log's first record do not count. A reset of the log does not
    /// wait for them, so they may be whole and still lack pages that the log never had.
    fn has_only_logged_commits(&self, inner: &Writable, log: LogHealth) -> Result<bool, DbError> {
        let Some(view) = View::open(self.paths, true)? else {
            return Ok(false);
        };
        let (Some(cursor), Some((wal, end))) = (inner.cursor, view.wal_end) else {
            // `locking_mode=EXCLUSIVE` commits without the counter, and leaves its journal.
            if view.header.is_wal()
                || view.wal_end.is_some()
                || self
                    .primary
                    .may_have_uncounted_commits(log != LogHealth::Whole)
            {
                return Ok(false);
            }
            let page = view.first_page()?;
            let is_same = inner.checksums.get(Pgno::ONE) == Some(page_checksum(Pgno::ONE, &page));
            return Ok(is_same
                || matches!(
                    self.history.commits_ahead(inner, &view.header)?,
                    Some(-1 | 0)
                ));
        };
        let is_in_files = |logged: WalCursor| {
            (logged.salt1, logged.salt2) == (wal.salts.0, wal.salts.1)
                && logged.frame_no <= end.frame_no
        };
        let mut records = self.log.newest_first().map_while(Result::ok);
        Ok(is_in_files(cursor)
            || self.age_of_files(inner)? == Age::Older
                && (self.log.base() == Txid::ZERO
                    || records.any(|record| record.meta.wal.is_some_and(is_in_files))))
    }

    /// Captures the rest of the WAL. Returns whether the files agree with the log after that.
    fn capture_tail(&self, inner: &mut Writable, is_untouched: bool) -> Result<bool, DbError> {
        if inner.cursor.is_none() && self.has_wal_frames()? {
            // litefs wrote frames as a replica, and programs may have added more. The log does not
            // say where those begin.
            self.primary.capture_view(inner, true)?;
        } else {
            self.primary.capture_wal_locked(inner)?;
        }
        let stamp = self.files.stamp();
        // Without a WAL, only the file's stamp shows a checkpoint that litefs did not see.
        let has_all_commits = is_untouched || self.files.has_wal();
        if is_untouched && !self.files.has_wal_bytes() {
            inner.stamp = stamp;
        }
        let is_wal = match View::open(self.paths, true)? {
            None => return Ok(false),
            Some(view)
                if view.header.is_wal()
                    && has_all_commits
                    && inner.page_size == Some(view.page_size) =>
            {
                let page = view.first_page()?;
                inner.checksums.get(Pgno::ONE) == Some(page_checksum(Pgno::ONE, &page))
            }
            _ => false,
        };
        Ok(inner.trouble.is_none() && (is_wal || (stamp.is_some() && stamp == inner.stamp)))
    }

    /// Skips the TXIDs that lost records may have had, so that no TXID names two transactions.
    pub(super) fn skip_txids(&self, inner: &mut Content) -> Result<(), DbError> {
        let Some(end) = self.log.end().filter(|end| end.pos() == inner.pos) else {
            return Ok(());
        };
        let txid = Txid(end.max_txid.0 + SKIPPED_TXID_COUNT);
        let meta = log::RecordMeta {
            min_txid: txid,
            max_txid: txid,
            ..end
        };
        self.history.restart_log(&meta, Older::Quarantine)?;
        inner.pos = meta.pos();
        tracing::warn!(db = %self.name, was = %end.pos(), now = %inner.pos, "the end of the log is lost; its TXIDs are not reused");
        Ok(())
    }

    /// Returns whether the log has a pending commit that never reached the WAL. The log is right
    /// then (adr/0010). Frames that were captured from a WAL stay in it until it is reset.
    fn wal_ends_before_log(&self, inner: &Writable) -> Result<bool, DbError> {
        let Some(cursor) = inner.cursor.filter(|c| c.frame_no > 0) else {
            return Ok(false);
        };
        let end = View::open(self.paths, true)?.and_then(|view| view.wal_end);
        Ok(end.is_some_and(|(header, end)| {
            (header.salts.0, header.salts.1) == (cursor.salt1, cursor.salt2)
                && end.frame_no < cursor.frame_no
        }))
    }

    /// Returns whether the last commit of the log was rolled back in the file. Its journal is gone
    /// if the daemon died right after that rollback.
    fn lacks_last_commit(&self, inner: &Writable) -> Result<bool, DbError> {
        match View::open(self.paths, true)? {
            Some(view) if !view.header.is_wal() => {
                Ok(self.history.commits_ahead(inner, &view.header)? == Some(-1))
            }
            _ => Ok(false),
        }
    }

    fn has_wal_frames(&self) -> Result<bool, DbError> {
        let end = View::open(self.paths, true)?.and_then(|view| view.wal_end);
        Ok(end.is_some_and(|(_, end)| end.frame_no > 0))
    }

    /// Compares the age of the files with the log's end. A WAL that continues from there is `Same`.
    fn age_of_files(&self, inner: &Writable) -> Result<Age, DbError> {
        let Some(view) = View::open(self.paths, true)? else {
            return Ok(Age::Same);
        };
        let age = match (inner.cursor, &view.wal_end) {
            (Some(cursor), Some((wal, end))) => {
                #[expect(clippy::cast_possible_wrap, reason = "a distance on a circle")]
                let resets = wal.salts.0.wrapping_sub(cursor.salt1) as i32;
                match resets {
                    0 if wal.salts.1 != cursor.salt2 => Age::Newer,
                    0 if end.frame_no < cursor.frame_no => Age::Older,
                    0 => Age::Same,
                    _ if (-MAX_RESETS..0).contains(&resets) => Age::Older,
                    // The salts are far apart: the WAL was checkpointed, removed and created again.
                    _ => Age::Newer,
                }
            }
            // The change counter tells nothing: few transactions of a WAL touch it.
            _ if view.header.is_wal() => Age::OlderIfInLog,
            (None, Some((_, end))) if end.frame_no > 0 => Age::Newer,
            _ => match self.history.commits_ahead(inner, &view.header)? {
                None => Age::Same,
                Some(0) => Age::OlderIfInLog,
                Some(1..) => Age::Newer,
                Some(_) => Age::Older,
            },
        };
        Ok(age)
    }

    /// Returns whether a record of the log starts at this checksum.
    fn is_in_log(&self, checksum: litefs_ltx::Checksum) -> bool {
        self.log
            .newest_first()
            .map_while(Result::ok)
            .any(|record| record.meta.pre_apply_checksum == checksum)
    }
}
