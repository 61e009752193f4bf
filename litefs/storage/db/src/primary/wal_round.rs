//! Finds the end of a round of the WAL. A round lasts from one reset to the next, and must be
//! captured before that reset (INV-DB-2).
//!
//! There are two signs:
//!
//! - A program sets the length of the database file. SQLite does so after a complete checkpoint,
//!   before the WAL may be reset. With `PRAGMA mmap_size` it also does so **before** it copies, if
//!   the file has to grow (`walCheckpoint`, `fcntlSizeHint`).
//! - The WAL's header has new salts. Some engines give no other sign (Turso).
//!
//! The wal-index tells how far the WAL is committed. Where it cannot be trusted, the frames'
//! checksums do. Frames without checksums tell nothing, and the file decides: a checkpoint copies
//! only what is committed.
//!
//! INV-DB-6: the file decides only if it has all pages of the WAL, as of one commit at or after the
//! cursor. So an older state is never captured as a newer one, whether or not the checkpoint has
//! copied yet.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::Path;

use litefs_fuse::Current;
use litefs_ltx::{Checksum, Pgno, page_checksum};
use litefs_sqlite_format::wal::{
    WAL_FRAME_HEADER_LEN as FRAME_HEADER_LEN, WAL_HEADER_LEN, WalFrameHeader, WalHeader, WalSalts,
    frame_offset, page_offset,
};

use super::wal::{Step, start_in};
use super::writable::LastCommit;
use crate::files::view::{cursor_of, is_unsigned};
use crate::log::WalCursor;
use crate::{Content, DbError, Primary, View, Writable};
use litefs_base::files::{read_full, read_padded};

impl Primary<'_> {
    /// Captures everything committed in the WAL when a program sets the length of the database
    /// file, before the WAL may be reset.
    ///
    /// # Errors
    /// The disk or the log fails. The checkpoint must then fail (INV-DB-2).
    pub fn capture_at_checkpoint(&self) -> Result<(), DbError> {
        let Some(mut inner) = self.lock_if_writable() else {
            return Ok(());
        };
        if inner.in_doubt().is_some() {
            return Ok(()); // as `capture_wal`
        }
        if self.programs.has_unlinked_wal() {
            self.programs.expect_uncounted_writes();
        }
        // This may be the first capture of this round, which needs the end of the one before.
        let captured = self.capture_wal_locked(&mut inner);
        inner.wal.round_end = None;
        captured?;
        if self.programs.trusts_index() || self.capture_copied(&mut inner)? {
            inner.wal.round_end = last_round(&inner);
        }
        match inner.file.is_provisional() {
            true => self.compare_with_wal(&mut inner),
            false => Ok(()),
        }
    }

    /// Compares all pages of a provisional file. File and WAL together are always consistent, if
    /// the WAL's checksums are valid up to the cursor.
    fn compare_with_wal(&self, inner: &mut Writable) -> Result<(), DbError> {
        let Some(view) = View::open(self.paths, true)? else {
            return Ok(());
        };
        let frame_no = |cursor: Option<WalCursor>| cursor.map_or(0, |cursor| cursor.frame_no);
        if frame_no(cursor_of(&view)) != frame_no(inner.cursor) {
            return Ok(()); // the watcher compares it
        }
        let seen = self.prepare_view(inner, &view)?;
        let cursor = inner.cursor;
        self.commit_seen(inner, &view, seen, cursor)
    }

    /// Captures the commits that a checkpoint has copied into the file. Returns whether everything
    /// is captured.
    fn capture_copied(&self, inner: &mut Writable) -> Result<bool, DbError> {
        let captured = self.with_wal(inner, |inner, wal| self.capture_copied_of(inner, wal))?;
        Ok(captured.unwrap_or(true))
    }

    fn capture_copied_of(&self, inner: &mut Writable, wal: &File) -> Result<bool, DbError> {
        let io = || DbError::io("read", &self.paths.wal);
        let mut head = [0; WAL_HEADER_LEN];
        read_full(wal, &mut head, 0).map_err(io())?;
        let Ok(header) = WalHeader::decode(&head) else {
            return Ok(true);
        };
        let mut at = start_in(&header, inner.cursor);
        let round = Round { wal, header };
        if round.head(at.frame_no + 1).map_err(io())?.is_none() {
            return Ok(true);
        }
        let main =
            Current::open(&self.paths.main).map_err(DbError::io("open", &self.paths.main))?;
        let copied = round.copied_to(&main, inner, at.frame_no);
        let Some(last) = copied.map_err(io())? else {
            return Ok(false);
        };
        while at.frame_no < last {
            self.read_range(inner, wal, &header, at, Some(last))?;
            let captured = inner.cursor.filter(|c| c.frame_no > at.frame_no);
            let Some(captured) = captured else {
                return Ok(false);
            };
            at = captured;
        }
        Ok(true)
    }

    /// Notes that a fully captured WAL is being removed or emptied.
    pub(super) fn end_round(&self) {
        let Some(mut inner) = self.lock_if_writable() else {
            return;
        };
        inner.wal.round_end = last_round(&inner);
        inner.set_last_commit(LastCommit::Visible); // the next WAL tells nothing about it
    }

    /// Notes the current round of the WAL.
    ///
    /// If the old round may have uncaptured commits, this captures its remaining frames. If those
    /// are gone it compares all pages, because the file has the whole old round.
    ///
    /// # Errors
    /// The disk or the log fails.
    pub(super) fn begin_round(
        &self,
        inner: &mut Writable,
        wal: &File,
        header: &WalHeader,
    ) -> Result<(), DbError> {
        let salts = (header.salts.0, header.salts.1);
        if inner
            .wal
            .round_begin
            .is_some_and(|begin| salts_of(begin) == salts)
        {
            return Ok(());
        }
        let old = last_round(inner);
        // SQLite counts resets from 0, and takes new salts for each transaction of a WAL that never
        // had a commit.
        let is_first = header.checkpoint_seq == 0 && old.is_none_or(|old| old.frame_no == 0);
        let is_ended = old.zip(inner.wal.round_end).is_some_and(|(old, end)| {
            salts_of(old) == salts_of(end) && old.frame_no <= end.frame_no
        });
        let is_captured = inner.cursor.is_some_and(|cursor| salts_of(cursor) == salts);
        let is_compared = inner.file.is_replaced() || inner.page_count == 0;
        if !(is_first || is_ended || is_captured || is_compared) {
            // Only a reset proves that the file has the old round, and it increments the first salt
            // (`walRestartHdr` in wal.c). Otherwise the program may never have seen those commits.
            let is_finished = match old.filter(|old| old.salt1.wrapping_add(1) == salts.0) {
                Some(old) => self.finish_round(inner, wal, header, old)?,
                None => false,
            };
            if !is_finished {
                self.compare_after_round(inner)?;
            }
        }
        inner.wal.round_begin = Some(start_in(header, None));
        Ok(())
    }

    /// Captures the old round's frames that still exist behind the new header. Returns whether that
    /// completed the round.
    fn finish_round(
        &self,
        inner: &mut Writable,
        wal: &File,
        header: &WalHeader,
        old: WalCursor,
    ) -> Result<bool, DbError> {
        let io = || DbError::io("read", &self.paths.wal);
        let salts = WalSalts(old.salt1, old.salt2);
        let header = WalHeader { salts, ..*header };
        let round = Round { wal, header };
        let known = round.head(old.frame_no.max(1)).map_err(io())?;
        let is_there = known.is_some_and(|head| {
            let is_last = (head.checksum.0, head.checksum.1) == (old.checksum1, old.checksum2);
            !is_unsigned(&head) && (is_last || old.frame_no == 0)
        });
        if !is_there {
            return Ok(false);
        }
        let mut at = old;
        while self.read_range(inner, wal, &header, at, None)? == Step::More {
            at = inner.cursor.unwrap_or(at);
        }
        Ok(round.head(at.frame_no + 1).map_err(io())?.is_none())
    }

    fn compare_after_round(&self, inner: &mut Writable) -> Result<(), DbError> {
        let Some(view) = View::open(self.paths, false)? else {
            return Ok(());
        };
        let seen = self.prepare_view(inner, &view)?;
        if !seen.changed.is_empty() {
            tracing::warn!(
                db = %self.name, pages = seen.changed.len(),
                "a program reset the WAL before litefs had seen its end: all pages were compared, \
                 and those that differ are sent"
            );
        }
        let cursor = inner.cursor;
        self.commit_seen(inner, &view, seen, cursor)
    }
}

fn salts_of(cursor: WalCursor) -> (u32, u32) {
    (cursor.salt1, cursor.salt2)
}

/// Returns how far the last round that was seen is captured.
fn last_round(inner: &Writable) -> Option<WalCursor> {
    let captured = inner.cursor;
    let begun =
        (inner.wal.round_begin).filter(|begin| captured.map(salts_of) != Some(salts_of(*begin)));
    begun.or(captured)
}

/// Returns the start of a WAL's current round.
pub(super) fn round_in(wal: &Path) -> Option<WalCursor> {
    let mut head = [0; WAL_HEADER_LEN];
    read_full(&*Current::open(wal).ok()?, &mut head, 0).ok()?;
    let header = WalHeader::decode(&head).ok()?;
    Some(start_in(&header, None))
}

/// The frames of one round of a WAL.
struct Round<'a> {
    wal: &'a File,
    header: WalHeader,
}

impl Round<'_> {
    /// Reads the header of a frame that may belong to this round. A frame without a checksum has no
    /// salts, and is accepted.
    fn head(&self, frame_no: u32) -> io::Result<Option<WalFrameHeader>> {
        let mut head = [0; FRAME_HEADER_LEN];
        let at = frame_offset(self.header.page_size, frame_no);
        let n = read_full(self.wal, &mut head, at)?;
        let head = (n == head.len()).then(|| WalFrameHeader::decode(&head));
        Ok((head.flatten()).filter(|h| h.salts == self.header.salts || is_unsigned(h)))
    }

    /// Returns the first commit, `from` or a later one, whose state the database file has. Only
    /// pages that the WAL has are read.
    fn copied_to(&self, main: &File, inner: &Content, from: u32) -> io::Result<Option<u32>> {
        let page_size = self.header.page_size;
        let mut page = vec![0; page_size.len()];
        let mut in_file: BTreeMap<Pgno, Checksum> = BTreeMap::new();
        // Pages in which the file differs from the current commit.
        let mut others = BTreeSet::new();
        let is_known = inner.page_size == Some(page_size);
        let mut frame_count = 0;
        while let Some(head) = self.head(frame_count + 1)? {
            frame_count += 1;
            if in_file.contains_key(&head.pgno) {
                continue;
            }
            read_padded(main, &mut page, page_size.offset(head.pgno))?;
            let sum = page_checksum(head.pgno, &page);
            in_file.insert(head.pgno, sum);
            if !is_known || inner.checksums.get(head.pgno) != Some(sum) {
                others.insert(head.pgno);
            }
        }
        let has = |others: &BTreeSet<Pgno>, page_count: u32| {
            others.first().is_none_or(|pgno| pgno.get() > page_count)
        };
        if is_known && has(&others, inner.page_count) {
            return Ok(Some(from));
        }
        for frame_no in from + 1..=frame_count {
            let Some(head) = self.head(frame_no)? else {
                break;
            };
            let at = page_offset(page_size, frame_no);
            read_full(self.wal, &mut page, at)?;
            match in_file.get(&head.pgno) == Some(&page_checksum(head.pgno, &page)) {
                true => others.remove(&head.pgno),
                false => others.insert(head.pgno),
            };
            if head.commit > 0 && has(&others, head.commit) {
                return Ok(Some(frame_no));
            }
        }
        Ok(None)
    }
}
