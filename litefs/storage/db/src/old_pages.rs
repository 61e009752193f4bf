//! Reads pages as they are at the position of a database, while its files may be ahead.
//!
//! The page is in the database file, in an earlier frame of the WAL, or in the journal. A version
//! counts only if it has the checksum of that position, so no lock of SQLite is needed.

use std::collections::HashMap;
use std::fs::File;

use litefs_fuse::Current;
use litefs_ltx::{PageSize, Pgno, page_checksum};
use litefs_sqlite_format::wal::{frame_offset, page_offset};
use litefs_sqlite_format::{journal, page_sum, wal_index};

use super::range::RangeMeta;
use super::{Content, DbFiles, Programs};
use litefs_base::files::read_full;

/// How many of the last frames are searched: by the wal-index, and by reading their headers.
const INDEXED_FRAMES: u32 = 16_384;
const SCANNED_FRAMES: u32 = 1024;

/// How to find the WAL frame that contains a page. This depends on which side writes the WAL.
#[derive(Clone, Copy)]
pub(super) enum WalFrames<'a> {
    /// Programs write the WAL.
    Captured(&'a Programs),
    /// litefs writes the WAL, if there is one.
    Written(&'a dyn Fn(Pgno) -> Option<u32>),
}

/// The pages of a database whose lock the caller holds. Each file is opened at its first use.
pub(super) struct OldPages<'a> {
    files: &'a DbFiles,
    inner: &'a Content,
    frames: WalFrames<'a>,
    main: Option<Option<Current>>,
    wal: Option<Option<Current>>,
    /// The pages of the WAL's last captured frames, in order.
    indexed: Option<Option<Vec<Pgno>>>,
    /// The journal, and the offset of each page in it.
    journal: Option<Option<(File, HashMap<Pgno, u64>)>>,
}

impl<'a> OldPages<'a> {
    pub(super) fn new(
        files: &'a DbFiles,
        inner: &'a Content,
        frames: WalFrames<'a>,
    ) -> OldPages<'a> {
        OldPages {
            files,
            inner,
            frames,
            main: None,
            wal: None,
            indexed: None,
            journal: None,
        }
    }

    /// Leaves out a journal of more than `len` bytes. To find a page in it, all of it is read.
    pub(super) fn with_journal_up_to(mut self, len: u64) -> OldPages<'a> {
        if std::fs::metadata(&self.files.paths.journal).is_ok_and(|it| it.len() > len) {
            self.journal = Some(None);
        }
        self
    }

    /// Makes the delta of a range that is about to be logged, if the cluster has a far node.
    pub(super) fn keep_delta(mut self, meta: &RangeMeta, ltx: &[u8]) {
        let DbFiles { name, node, .. } = self.files;
        node.in_memory
            .packed
            .keep_delta(name, meta, ltx, &mut |pgno, page| self.read(pgno, page));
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
        let main = (self.main).get_or_insert_with(|| Current::open(&self.files.paths.main).ok());
        read_page(main.as_ref()?, page, page_size.offset(pgno))
    }

    fn read_in_wal(&mut self, pgno: Pgno, page_size: PageSize, page: &mut [u8]) -> Option<()> {
        let frame_no = match self.frames {
            WalFrames::Written(frame_of) => frame_of(pgno)?,
            WalFrames::Captured(programs) => self.captured_frame_of(programs, pgno, page_size)?,
        };
        let offset = page_offset(page_size, frame_no);
        read_page(self.wal()?, page, offset)
    }

    /// Returns the last captured frame of a page in the WAL that programs write.
    fn captured_frame_of(
        &mut self,
        programs: &Programs,
        pgno: Pgno,
        page_size: PageSize,
    ) -> Option<u32> {
        let last = self.inner.cursor?.frame_no;
        let indexed = self.indexed.get_or_insert_with(|| {
            let first = last.saturating_sub(INDEXED_FRAMES) + 1;
            wal_index::read_pages(&*programs.live_index()?, first, last)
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
        let wal = (self.wal).get_or_insert_with(|| Current::open(&self.files.paths.wal).ok());
        wal.as_ref()
    }

    fn read_in_journal(&mut self, pgno: Pgno, page: &mut [u8]) -> Option<()> {
        let journal = self.journal.get_or_insert_with(|| {
            let file = File::open(&self.files.paths.journal).ok()?;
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
