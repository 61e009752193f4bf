//! The checksums that the pages of one database had at the savepoint, and some of those pages.
//!
//! The directory has the checksums in the format of `page_checksums`. Its file `pages` is a series
//! of records. A record that fails its checksum is ignored (INV-UNDO-1).
//!
//! | offset | length | field |
//! |---|---|---|
//! | 0 | 4 | page number, big-endian |
//! | 4 | page size | the page |

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use litefs_ltx::{Pgno, Pos, page_checksum};
use litefs_sqlite_format::header::{DB_HEADER_LEN, DbHeader};
use litefs_sqlite_format::journal::{ReadAt, freelist_leaves};

use crate::PageChecksums;
use litefs_base::disk::{Disk, OpenMode};
use litefs_base::files::free_len;

/// The disk steps of a savepoint.
pub mod steps {
    litefs_base::disk::steps! {
        SET = "savepoint:set",
        KEEP = "savepoint:keep",
        CLEAR = "savepoint:clear",
        UNDO = "savepoint:undo",
        UNDONE = "savepoint:undone",
    }
}

const PAGES: &str = "pages";
const PGNO_LEN: usize = 4;

/// Fills a buffer with some version of a page. Returns whether it has one.
pub(crate) type ReadPage<'a> = &'a mut dyn FnMut(Pgno, &mut [u8]) -> bool;

/// The former pages of one database.
pub(crate) struct FormerPages {
    disk: Arc<dyn Disk>,
    sums: PageChecksums,
    /// The records, or a whole copy of the database.
    path: PathBuf,
    is_copy: bool,
    /// By page index: the number of the page's record, or zero.
    record_nos: Vec<u32>,
    record_count: u32,
    synced_count: u32,
    /// The leaves of the free list, once they were needed.
    free: Option<BTreeSet<Pgno>>,
    /// Why the records were given up.
    fault: Option<String>,
}

impl std::fmt::Debug for FormerPages {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} former pages", self.record_count)
    }
}

impl FormerPages {
    fn new(disk: Arc<dyn Disk>, sums: PageChecksums, path: PathBuf) -> FormerPages {
        FormerPages {
            record_nos: vec![0; sums.page_count() as usize],
            disk,
            sums,
            path,
            is_copy: false,
            record_count: 0,
            synced_count: 0,
            free: None,
            fault: None,
        }
    }

    /// Reads the directory, or begins it with `now`. Returns `None` if neither has the checksums of
    /// the position `at`.
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        at: Pos,
        now: &PageChecksums,
    ) -> Option<FormerPages> {
        let stored = PageChecksums::load(&*disk, dir).ok();
        if let Some(stored) = stored.filter(|stored| stored.at == at) {
            let mut pages = FormerPages::new(disk, stored.checksums, dir.join(PAGES));
            pages.read_records();
            return Some(pages);
        }
        if now.total() != at.post_apply_checksum {
            return None;
        }
        let mut pages = FormerPages::new(disk.clone(), now.clone(), dir.join(PAGES));
        let begin = || {
            disk.create_dir_all(steps::KEEP, dir)?;
            disk.open(steps::KEEP, &dir.join(PAGES), OpenMode::Truncate)?;
            (now.persist(&*disk, dir, at, &[], true)).map_err(io::Error::other)?;
            disk.sync_dir(steps::KEEP, dir.parent().unwrap_or(dir))
        };
        pages.give_up_after(begin());
        Some(pages)
    }

    /// Takes all pages from a copy of the database.
    pub(crate) fn of_copy(disk: Arc<dyn Disk>, path: &Path) -> io::Result<FormerPages> {
        let (file, mut head) = (File::open(path)?, [0; DB_HEADER_LEN]);
        FileExt::read_exact_at(&file, &mut head, 0)?;
        let header = DbHeader::parse(&head).ok_or(io::ErrorKind::InvalidData)?;
        let page_count = file.metadata()?.len() / u64::from(header.page_size.get());
        let page_count = page_count.try_into().map_err(io::Error::other)?;
        let sums = PageChecksums::scan(&file, header.page_size, page_count, 1)?;
        Ok(FormerPages {
            is_copy: true,
            ..FormerPages::new(disk, sums, path.to_owned())
        })
    }

    fn read_records(&mut self) {
        let Ok(file) = File::open(&self.path) else {
            return;
        };
        let mut record = vec![0; PGNO_LEN + self.sums.page_size().len()];
        while FileExt::read_exact_at(&file, &mut record, self.len()).is_ok() {
            self.record_count += 1;
            if let Some((number, page)) = record.split_first_chunk::<PGNO_LEN>()
                && let Some(pgno) = Pgno::new(u32::from_be_bytes(*number))
                && self.is_former(pgno, page)
            {
                self.record_nos[pgno.index()] = self.record_count;
            }
        }
    }

    pub(crate) fn sums(&self) -> &PageChecksums {
        &self.sums
    }

    /// Returns why the records were given up, if they were.
    pub(crate) fn fault(&self) -> Option<&str> {
        self.fault.as_deref()
    }

    fn len_of(&self, record_count: u64) -> u64 {
        record_count * (PGNO_LEN + self.sums.page_size().len()) as u64
    }

    fn len(&self) -> u64 {
        self.len_of(self.record_count.into())
    }

    fn is_former(&self, pgno: Pgno, page: &[u8]) -> bool {
        page.len() == self.sums.page_size().len()
            && self.sums.get(pgno) == Some(page_checksum(pgno, page))
    }

    /// Returns whether a page existed at the savepoint, and is not kept.
    pub(crate) fn lacks(&self, pgno: Pgno) -> bool {
        !self.is_copy && self.sums.get(pgno).is_some() && self.record_nos[pgno.index()] == 0
    }

    /// Gives the records up if, with so many more, they would take over half of the room that
    /// programs could have. A migration must not fail for the sake of its undo.
    pub(crate) fn leave_room_beside(&mut self, page_count: usize) {
        let more = self.len_of(page_count as u64);
        let free = self.path.parent().and_then(free_len);
        if free.is_some_and(|free| self.len() + 2 * more > free) {
            self.give_up_after(Err(io::ErrorKind::StorageFull.into()));
        }
    }

    fn give_up_after(&mut self, result: io::Result<()>) {
        let (Err(error), None) = (result, &self.fault) else {
            return;
        };
        tracing::warn!(
            path = %self.path.display(), %error,
            "cannot keep the pages that the migration changes, so it cannot be undone if it fails"
        );
        let _ = self.disk.remove_file(steps::CLEAR, &self.path);
        self.record_nos.fill(0);
        (self.record_count, self.synced_count) = (0, 0);
        self.fault = Some(error.to_string());
    }

    /// Keeps each of these pages for which `read` has the former version.
    pub(crate) fn keep(&mut self, pgnos: &[Pgno], read: ReadPage<'_>) {
        if self.fault.is_none() && pgnos.iter().any(|pgno| self.lacks(*pgno)) {
            let appended = self.append(pgnos, read);
            self.give_up_after(appended);
        }
    }

    fn append(&mut self, pgnos: &[Pgno], read: ReadPage<'_>) -> io::Result<()> {
        let file = self.disk.open(steps::KEEP, &self.path, OpenMode::Write)?;
        let mut record = vec![0; PGNO_LEN + self.sums.page_size().len()];
        for pgno in pgnos {
            let (number, page) = record.split_at_mut(PGNO_LEN);
            if self.lacks(*pgno) && read(*pgno, page) && self.is_former(*pgno, page) {
                number.copy_from_slice(&pgno.get().to_be_bytes());
                (self.disk).write_all_at(steps::KEEP, &file, &record, self.len())?;
                self.record_count += 1;
                self.record_nos[pgno.index()] = self.record_count;
            }
        }
        Ok(())
    }

    /// Makes the kept pages durable.
    pub(crate) fn sync(&mut self) {
        if std::mem::replace(&mut self.synced_count, self.record_count) != self.record_count {
            let file = self.disk.open(steps::KEEP, &self.path, OpenMode::Write);
            let synced = file.and_then(|file| self.disk.sync_data(steps::KEEP, &file));
            self.give_up_after(synced);
        }
    }

    /// Reads the former version of a page: the kept one, or else that of `present`.
    pub(crate) fn read(&self, pgno: Pgno, page: &mut [u8], present: ReadPage<'_>) -> bool {
        let offset = match self.record_nos.get(pgno.index()) {
            _ if self.is_copy => self.sums.page_size().offset(pgno),
            Some(no @ 1..) => self.len_of(u64::from(no - 1)) + PGNO_LEN as u64,
            _ => return present(pgno, page) && self.is_former(pgno, page),
        };
        let read = |file| FileExt::read_exact_at(&file, page, offset);
        File::open(&self.path).and_then(read).is_ok() && self.is_former(pgno, page)
    }

    /// Returns the pages that were leaves of the free list. SQLite never reads their contents
    /// (sqlite.org/fileformat.html, "The Freelist").
    pub(crate) fn free_leaves(&mut self, present: ReadPage<'_>) -> &BTreeSet<Pgno> {
        let known = self.free.take();
        let read = || freelist_leaves(&AsFile(self, RefCell::new(present))).unwrap_or_default();
        let leaves = known.unwrap_or_else(read);
        self.free.insert(leaves)
    }
}

/// The former database, for reads that begin at a page and stay within it.
struct AsFile<'a, 'b>(&'a FormerPages, RefCell<ReadPage<'b>>);

impl ReadAt for AsFile<'_, '_> {
    fn size(&self) -> io::Result<u64> {
        Ok(self.0.sums.page_size().len_of(self.0.sums.page_count()))
    }

    fn read_exact_at(&self, to: &mut [u8], offset: u64) -> io::Result<()> {
        let mut page = vec![0; self.0.sums.page_size().len()];
        let pgno = u32::try_from(offset / page.len() as u64 + 1).ok();
        let is_read = (pgno.and_then(Pgno::new))
            .is_some_and(|pgno| self.0.read(pgno, &mut page, *self.1.borrow_mut()));
        let bytes = page.get(..to.len()).filter(|_| is_read);
        to.copy_from_slice(bytes.ok_or(io::ErrorKind::NotFound)?);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use litefs_base::disk::RealDisk;
    use litefs_ltx::{PageSize, Txid};

    use super::*;

    fn fill(pgno: Pgno, page: &mut [u8]) -> bool {
        page.fill(pgno.get().to_le_bytes()[0]);
        true
    }

    #[test]
    fn only_a_page_with_its_former_checksum_is_kept_or_read_again() {
        let (dir, mut page) = (tempfile::tempdir().unwrap(), [0; 4096]);
        let pgnos = [1, 2, 3].map(|no| Pgno::new(no).unwrap());
        let mut sums = PageChecksums::new(PageSize::DEFAULT);
        for pgno in pgnos {
            fill(pgno, &mut page);
            sums.set(pgno, page_checksum(pgno, &page));
        }
        let at = Pos {
            txid: Txid(7),
            post_apply_checksum: sums.total(),
        };
        let open = |now| FormerPages::open(Arc::new(RealDisk), &dir.path().join("0"), at, now);
        let changed = PageChecksums::default();
        assert!(open(&changed).is_none());
        let mut pages = open(&sums).unwrap();
        pages.keep(&pgnos, &mut |pgno, page| fill(pgno.min(pgnos[1]), page));
        assert_eq!(pgnos.map(|pgno| pages.lacks(pgno)), [false, false, true]);

        let file = File::options().write(true).open(&pages.path).unwrap();
        file.write_all_at(b"damage", 100).unwrap();
        file.write_all_at(b"torn", pages.len()).unwrap();
        assert!(!pages.read(pgnos[0], &mut page, &mut fill));
        let mut pages = open(&changed).unwrap();
        pages.keep(&pgnos[2..], &mut fill);
        let are_read = pgnos.map(|pgno| pages.read(pgno, &mut page, &mut |_, _| false));
        assert_eq!(are_read, [false, true, true]);
    }
}
