//! A source of pages to write into a database. A snapshot need not fit into memory.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use litefs_ltx::{PageSize, Pgno};
use rustix::fs::FallocateFlags;
use rustix::io::Errno;

use crate::PageChecksums;
use crate::history::merged::Merged;
use crate::steps;
use litefs_base::disk::Disk;

/// New pages of a database, and how long it is with them.
pub(crate) trait Pages {
    /// Returns the size of each page.
    fn page_size(&self) -> PageSize;
    /// Returns the size of the database in pages. No page of this source is past it.
    fn page_count(&self) -> u32;
    /// Returns the page numbers, in order.
    fn pgnos(&self) -> Box<dyn DoubleEndedIterator<Item = Pgno> + '_>;
    /// Appends one page to a buffer.
    fn read(&self, pgno: Pgno, to: &mut Vec<u8>) -> io::Result<()>;
}

impl Pages for Merged {
    fn page_size(&self) -> PageSize {
        self.page_size
    }

    fn page_count(&self) -> u32 {
        self.page_count
    }

    fn pgnos(&self) -> Box<dyn DoubleEndedIterator<Item = Pgno> + '_> {
        Box::new(self.numbers())
    }

    fn read(&self, pgno: Pgno, to: &mut Vec<u8>) -> io::Result<()> {
        let page = self.page(pgno).ok_or(io::ErrorKind::NotFound)?;
        to.extend_from_slice(&page);
        Ok(())
    }
}

/// Pages in a file, at the same offsets as in the database.
pub(crate) struct InFile<'a> {
    pub(crate) file: &'a File,
    pub(crate) page_size: PageSize,
    pub(crate) page_count: u32,
    /// Which pages the file has; those past the end do not count.
    pub(crate) sums: &'a PageChecksums,
}

impl Pages for InFile<'_> {
    fn page_size(&self) -> PageSize {
        self.page_size
    }

    fn page_count(&self) -> u32 {
        self.page_count
    }

    fn pgnos(&self) -> Box<dyn DoubleEndedIterator<Item = Pgno> + '_> {
        let pgnos = self.sums.pages().map(|(pgno, _)| pgno);
        Box::new(pgnos.filter(|pgno| pgno.get() <= self.page_count))
    }

    fn read(&self, pgno: Pgno, to: &mut Vec<u8>) -> io::Result<()> {
        let at = to.len();
        to.resize(at + self.page_size.len(), 0);
        self.file
            .read_exact_at(&mut to[at..], self.page_size.offset(pgno))
    }
}

/// Writes pages into a database file, and sets its length.
pub(super) fn write_file(disk: &dyn Disk, file: &File, pages: &dyn Pages) -> io::Result<()> {
    write_in_order(disk, file, pages, pages.pgnos())
}

/// Writes the pages listed in `pgnos`, in that order, and sets the file's length.
pub(super) fn write_in_order(
    disk: &dyn Disk,
    file: &File,
    pages: &dyn Pages,
    pgnos: impl Iterator<Item = Pgno>,
) -> io::Result<()> {
    // Neighbours go in one write.
    let mut run: Vec<u8> = Vec::new();
    let mut run_start = 0;
    for pgno in pgnos {
        let at = pages.page_size().offset(pgno);
        if run_start + run.len() as u64 != at || run.len() > 1 << 20 {
            disk.write_all_at(steps::APPLY_FILE, file, &run, run_start)?;
            run.clear();
            run_start = at;
        }
        pages.read(pgno, &mut run)?;
    }
    disk.write_all_at(steps::APPLY_FILE, file, &run, run_start)?;
    let len = pages.page_size().len_of(pages.page_count());
    disk.set_len(steps::APPLY_FILE_CUT, file, len)
}

/// Makes a full disk show before the first page of a file is overwritten.
pub(super) fn reserve_room(disk: &dyn Disk, file: &File, new_len: u64) -> std::io::Result<()> {
    let len = file.metadata()?.len();
    if new_len <= len {
        return Ok(());
    }
    let reserve = || rustix::fs::fallocate(file, FallocateFlags::KEEP_SIZE, len, new_len - len);
    disk.change(steps::APPLY_FILE, &mut || match reserve() {
        Err(Errno::OPNOTSUPP) => Ok(()),
        reserved => Ok(reserved?),
    })
}
