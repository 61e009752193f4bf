//! Compares pages of the database file with their checksums, while programs use the database.
//!
//! The first read takes no lock. A page that differs there is only a suspect: a commit may have
//! changed it, or its newest version may be in the WAL. Suspects are read again under `inner`, and
//! count as damaged only if no writer explains them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::fd::AsFd;
use std::time::Instant;

use litefs_fuse::Current;
use litefs_ltx::{Checksum, Decoder, PageSize, Pgno, page_checksum};
use litefs_sqlite_format::locks::{OfdLocks, db, shm};
use litefs_sqlite_format::wal_index;

use crate::files::content::FileState;
use crate::files::inspect::{has_sound_header, is_wal_mode};
use crate::files::locks::seize;
use crate::programs::live_index::read_header;
use crate::replica::readers::Readers;
use crate::{Content, DbError, Inner, Repair, Stamp, View, Writable};
use litefs_base::files::read_full;

/// The result of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Checked {
    /// Each page is good, or is listed as damaged.
    All,
    /// Programs keep litefs from judging some pages. Try again later.
    Busy,
}

/// Pages, each with the checksum of its bytes in the database file.
pub(crate) type Found = BTreeMap<Pgno, Checksum>;

/// SQLite's locks that keep programs from writing the database file. Dropping this releases them.
pub(crate) struct Still {
    /// The database file in the mount.
    pub(super) main: File,
    _shm: Option<File>,
}

impl Repair<'_> {
    /// Checks pages, and lists those that are damaged.
    ///
    /// May use the mount: call it from a thread that serves none of its requests.
    ///
    /// # Errors
    /// The disk or the log fails.
    pub fn check_pages(&self, pages: &[Pgno]) -> Result<Checked, DbError> {
        let Some(page_size) = PageSize::new(self.status.published().page_size) else {
            return Ok(Checked::All);
        };
        let mut suspects = self.read_checksums(page_size, pages.iter().copied())?;
        let mut inner = self.state.lock();
        keep_differing(&inner, &mut suspects);
        let mut damaged = self.confirm(&mut inner, suspects.into_keys().collect())?;
        let is_found = damaged.as_ref().is_some_and(|pages| !pages.is_empty());
        let mut _still = None;
        if is_found && self.status.is_writable() && !self.files.has_wal() {
            // Only SQLite's lock shows a transaction that has no journal.
            drop(inner); // INV-ROLE-2
            _still = self.keep_writers_off(false)?;
            inner = self.state.lock();
            let pages = damaged.take().filter(|_| _still.is_some());
            if let Some(pages) = pages {
                damaged = self.confirm(&mut inner, pages.into_keys().collect())?;
            }
        }
        let checked = damaged.as_ref().map_or(Checked::Busy, |_| Checked::All);
        self.damage.note_damage(&inner, damaged.unwrap_or_default());
        drop(inner); // before the files in the mount are closed
        Ok(checked)
    }

    /// Takes the locks that a reader takes. `against_checkpoints` adds that of a checkpoint.
    /// Returns `None` if a program prevents that.
    pub(super) fn keep_writers_off(
        &self,
        against_checkpoints: bool,
    ) -> Result<Option<Still>, DbError> {
        let io = || DbError::io("lock", &self.paths.main);
        let main = self.files.open_for_locks()?;
        let locks = OfdLocks::new(main.as_fd());
        // PENDING comes first, so that a writer that waits for readers is not overtaken.
        if !(locks.try_read(db::PENDING).map_err(io())?
            && locks.try_read(db::SHARED).map_err(io())?)
        {
            return Ok(None);
        }
        locks.unlock(db::PENDING).map_err(io())?;
        let mut _shm = None;
        if against_checkpoints && (is_wal_mode(&main) || self.files.has_wal_bytes()) {
            let index = _shm.insert(self.files.open_companion("-shm")?);
            if !seize(&OfdLocks::new(index.as_fd()), shm::CKPT, Instant::now()).map_err(io())? {
                return Ok(None);
            }
        }
        Ok(Some(Still { main, _shm }))
    }

    pub(super) fn read_checksums(
        &self,
        page_size: PageSize,
        pages: impl Iterator<Item = Pgno>,
    ) -> Result<Found, DbError> {
        let path = &self.paths.main;
        let main = Current::open(path).map_err(DbError::io("open", path))?;
        let mut page = vec![0; page_size.len()];
        let checksum = |pgno| {
            let n = match read_full(&main, &mut page, page_size.offset(pgno)) {
                // The disk cannot read the block. Writing it again usually cures that.
                Err(error) if error.raw_os_error() == Some(libc::EIO) => 0,
                read => read.map_err(DbError::io("read", path))?,
            };
            page[n..].fill(0);
            Ok((pgno, page_checksum(pgno, &page)))
        };
        pages.map(checksum).collect()
    }

    /// Reads suspects again, and returns those that are damaged. Returns `None` if that cannot be
    /// told now.
    pub(super) fn confirm(
        &self,
        inner: &mut Inner,
        suspects: BTreeSet<Pgno>,
    ) -> Result<Option<Found>, DbError> {
        let Some(page_size) = inner.page_size.filter(|_| !suspects.is_empty()) else {
            return Ok(Some(Found::new()));
        };
        let is_unsettled = inner.trouble.is_some()
            || inner.file != FileState::Captured
            || inner.is_damaged()
            || inner.in_doubt().is_some()
            || inner.forwarded().is_some()
            || self.files.check_is_open(inner).is_err();
        if is_unsettled {
            return Ok(None);
        }
        let read = || self.read_checksums(page_size, suspects.iter().copied());
        let found = match inner.as_read_only().map(|state| &state.readers) {
            Some(readers) if !readers.is_sealed() => None, // INV-FENCE-2 compares all pages
            Some(Readers::Wal(wal)) if !wal.is_in_file() => {
                let mut found = read()?;
                found.retain(|pgno, _| wal.frame_of(*pgno).is_none());
                Some(found)
            }
            Some(_) => Some(read()?),
            None if self.programs.has_unlinked_wal() => None,
            None if self.files.has_wal() => self.read_beside_wal(inner.writable()?, read)?,
            None => {
                let found = read()?;
                (self.is_unwritten(inner) && !self.files.has_hot_journal()?).then_some(found)
            }
        };
        Ok(found.map(|mut found| {
            keep_differing(inner, &mut found);
            found
        }))
    }

    /// Returns whether no program has written the file since the last capture.
    pub(super) fn is_unwritten(&self, inner: &Content) -> bool {
        let (Some(now), Some(captured)) = (self.files.stamp(), inner.stamp) else {
            return false;
        };
        let counter = captured.counter;
        now == captured
            || Stamp { counter, ..now } == captured && !has_sound_header(&self.paths.main)
    }

    /// Calls `read`, and leaves out the pages that a checkpoint has yet to copy or may be copying.
    fn read_beside_wal(
        &self,
        inner: &mut Writable,
        read: impl Fn() -> Result<Found, DbError>,
    ) -> Result<Option<Found>, DbError> {
        self.primary.capture_wal_locked(inner)?;
        let (mut found, in_wal) = match self.programs.live_index() {
            Some(index) => {
                let before = read_header(&index).zip(wal_index::read_backfill(&index));
                let found = read()?;
                let in_wal = before.and_then(|(before, backfill)| {
                    let after = read_header(&index).filter(|after| after.salts == before.salts)?;
                    let is_captured = inner.cursor.is_some_and(|cursor| {
                        (cursor.salt1, cursor.salt2) == (after.salts.0, after.salts.1)
                            && cursor.frame_no >= backfill
                    });
                    match after.mx_frame {
                        0 => Some(Vec::new()),
                        _ if !is_captured => None,
                        last if last <= backfill => Some(Vec::new()),
                        last => wal_index::read_pages(&index, backfill + 1, last),
                    }
                });
                (found, in_wal)
            }
            None => (read()?, self.pages_with_frames(inner)?),
        };
        let Some(in_wal) = in_wal.filter(|_| inner.trouble.is_none()) else {
            return Ok(None);
        };
        for pgno in in_wal {
            found.remove(&pgno);
        }
        if inner.pending().is_some() {
            // The checksums have this commit, and the wal-index does not (INV-HELD-2).
            let Some(Ok(record)) = self.log.newest_first().next() else {
                return Ok(None);
            };
            let mut decoder = Decoder::new(&record.ltx).map_err(self.files.ltx_error())?;
            let mut page = vec![0; decoder.header().page_size.len()];
            while let Some(pgno) = decoder
                .next_page(&mut page)
                .map_err(self.files.ltx_error())?
            {
                found.remove(&pgno);
            }
        }
        Ok(Some(found))
    }

    /// Returns the pages in a WAL without a wal-index, if its frames lead to the cursor.
    fn pages_with_frames(&self, inner: &Content) -> Result<Option<Vec<Pgno>>, DbError> {
        let Some(view) = View::open_as(self.paths, true, inner.page_size)? else {
            return Ok(None);
        };
        let is_captured = view.wal_end.is_none_or(|(header, end)| {
            inner.cursor.is_some_and(|cursor| {
                (cursor.salt1, cursor.salt2) == (header.salts.0, header.salts.1)
                    && cursor.frame_no <= end.frame_no
            })
        });
        Ok(is_captured.then(|| view.wal_pages().collect()))
    }
}

fn keep_differing(inner: &Content, found: &mut Found) {
    found.retain(|pgno, sum| (inner.checksums.get(*pgno)).is_some_and(|logged| logged != *sum));
}
