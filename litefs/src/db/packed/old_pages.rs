//! Reads pages as they are at the position of a database, while its files may be ahead.
//!
//! The page is in the database file, in an earlier frame of the WAL, or in the journal. A version
//! counts only if it has the checksum of that position, so no lock of SQLite is needed.

use std::collections::HashMap;
use std::fs::File;

use fuse::Current;
use ltx::{PageSize, Pgno, page_checksum};
use sqlite_format::wal::{WAL_FRAME_HEADER_LEN, frame_offset};
use sqlite_format::{journal, page_sum, wal_index};

use crate::base::files::read_full;
use crate::db::replica::readers::Readers;
use crate::db::{Db, Inner};

/// How many of the last frames are searched: by the wal-index, and by reading their headers.
const INDEXED_FRAMES: u32 = 16_384;
const SCANNED_FRAMES: u32 = 1024;

/// The pages of a database whose lock the caller holds. Each file is opened at its first use.
pub(super) struct OldPages<'a> {
    db: &'a Db,
    inner: &'a Inner,
    main: Option<Option<Current>>,
    wal: Option<Option<Current>>,
    /// The pages of the WAL's last captured frames, in order.
    indexed: Option<Option<Vec<Pgno>>>,
    /// The journal, and the offset of each page in it.
    journal: Option<Option<(File, HashMap<Pgno, u64>)>>,
}

impl<'a> OldPages<'a> {
    pub(super) fn new(db: &'a Db, inner: &'a Inner) -> OldPages<'a> {
        OldPages {
            db,
            inner,
            main: None,
            wal: None,
            indexed: None,
            journal: None,
        }
    }

    /// Reads a page. Returns `false` if no file has it any more, or if it cannot be read.
    pub(super) fn read(&mut self, pgno: Pgno, page: &mut [u8]) -> bool {
        let page_size = self.inner.page_size.filter(|size| size.len() == page.len());
        let (Some(page_size), Some(want)) = (page_size, self.inner.checksums.get(pgno)) else {
            return false;
        };
        let is_right = |page: &[u8]| page_checksum(pgno, page) == want;
        if self.read_in_file(pgno, page_size, page).is_some() && is_right(page) {
            return true;
        }
        if self.read_in_wal(pgno, page_size, page).is_some() {
            if !is_right(page) {
                page_sum::put(page); // frames lack the checksums that pages of the file may have
            }
            return is_right(page);
        }
        self.read_in_journal(pgno, page).is_some() && is_right(page)
    }

    fn read_in_file(&mut self, pgno: Pgno, page_size: PageSize, page: &mut [u8]) -> Option<()> {
        let main = (self.main).get_or_insert_with(|| Current::open(&self.db.paths.main).ok());
        read_page(main.as_ref()?, page, page_size.offset(pgno))
    }

    fn read_in_wal(&mut self, pgno: Pgno, page_size: PageSize, page: &mut [u8]) -> Option<()> {
        let frame_no = match self.inner.as_read_only().map(|state| &state.readers) {
            Some(Readers::Wal(wal)) => wal.frame_of(pgno)?,
            Some(_) => return None,
            None => self.captured_frame_of(pgno, page_size)?,
        };
        let offset = frame_offset(page_size, frame_no) + WAL_FRAME_HEADER_LEN as u64;
        read_page(self.wal()?, page, offset)
    }

    /// Returns the last captured frame of a page in the WAL that programs write.
    fn captured_frame_of(&mut self, pgno: Pgno, page_size: PageSize) -> Option<u32> {
        let last = self.inner.cursor?.frame_no;
        let indexed = self.indexed.get_or_insert_with(|| {
            let first = last.saturating_sub(INDEXED_FRAMES) + 1;
            wal_index::read_pages(&*self.db.live_index()?, first, last)
        });
        if let Some(pgnos) = indexed {
            let age = pgnos.iter().rev().position(|of_frame| *of_frame == pgno)?;
            return Some(last - u32::try_from(age).ok()?);
        }
        // `locking_mode=EXCLUSIVE` may keep its wal-index in private memory.
        let wal = self.wal()?;
        let mut frames = (last.saturating_sub(SCANNED_FRAMES) + 1..=last).rev();
        frames.find(|frame_no| {
            let mut number = [0; 4];
            read_page(wal, &mut number, frame_offset(page_size, *frame_no)).is_some()
                && u32::from_be_bytes(number) == pgno.get()
        })
    }

    fn wal(&mut self) -> Option<&Current> {
        let wal = (self.wal).get_or_insert_with(|| Current::open(&self.db.paths.wal).ok());
        wal.as_ref()
    }

    fn read_in_journal(&mut self, pgno: Pgno, page: &mut [u8]) -> Option<()> {
        let journal = self.journal.get_or_insert_with(|| {
            let file = File::open(&self.db.paths.journal).ok()?;
            let offsets = journal::playback(&file).ok()?.pages.into_iter().collect();
            Some((file, offsets))
        });
        let (file, offsets) = journal.as_ref()?;
        read_page(file, page, *offsets.get(&pgno)?)
    }
}

fn read_page(file: &File, page: &mut [u8], offset: u64) -> Option<()> {
    (read_full(file, page, offset).ok()? == page.len()).then_some(())
}
