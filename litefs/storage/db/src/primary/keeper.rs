//! Keeps the former version of each page that programs change after the savepoint.
//!
//! A capture keeps the pages of its range. The file still has their former versions if the WAL has
//! had no checkpoint, and the journal has them in a rollback mode. These writes need more:
//!
//! | write | its pages are kept |
//! |---|---|
//! | a checkpoint | by a capture at the sync of the WAL before it |
//! | a checkpoint with `synchronous=OFF` | at the write of each frame, if litefs serves the WAL |
//! | a free page, which SQLite reuses without a journal | by the capture that finds it free |
//! | `journal_mode` MEMORY or OFF | at each write, if litefs serves the file |
//! | the file is removed, replaced or emptied | all, before that |

use std::fs::File;
use std::sync::Arc;

use litefs_fuse::Current;
use litefs_ltx::Pgno;
use litefs_sqlite_format::journal::freelist_leaves;
use litefs_sqlite_format::wal::{WAL_FRAME_HEADER_LEN, WAL_HEADER_LEN};

use crate::former_pages::{FormerPages, ReadPage};
use crate::old_pages::{OldPages, WalFrames};
use crate::savepoint::Saved;
use crate::{Content, Primary};
use litefs_base::files::read_full;

/// Keeps the former pages of one database. A failure costs only the undo, so none is returned.
pub struct Keeper<'a> {
    primary: &'a Primary<'a>,
    saved: Arc<Saved>,
}

impl<'a> Keeper<'a> {
    /// Returns the keeper of a database that is in the savepoint.
    #[must_use]
    pub fn of(primary: &'a Primary<'a>) -> Option<Keeper<'a>> {
        let saved = primary.node.hooks.savepoint.saved(primary.name)?;
        Some(Keeper { primary, saved })
    }

    /// Calls `work` with the former pages, and with a reader of the pages of the position.
    fn with(&self, inner: &Content, work: impl FnOnce(&mut FormerPages, ReadPage<'_>)) {
        let Primary { files, node, .. } = self.primary;
        if let Some(mut pages) = self.saved.pages(&node.disk, &inner.checksums) {
            let mut old = OldPages::new(files, inner, WalFrames::Captured(self.primary.programs));
            work(&mut pages, &mut |pgno, page| old.read(pgno, page));
        }
    }

    fn locked(&self, work: impl FnOnce(&mut FormerPages, ReadPage<'_>)) {
        if let Some(inner) = self.primary.lock_if_writable() {
            self.with(&inner, work);
        }
    }

    /// Keeps the pages that a range changes or cuts off, before it is logged.
    pub(super) fn before_range(
        &self,
        inner: &Content,
        changed: impl Iterator<Item = Pgno>,
        page_count: u32,
        is_in_wal: bool,
    ) {
        self.with(inner, |pages, old| {
            let cut = (page_count..inner.page_count).filter_map(|index| Pgno::new(index + 1));
            let mut pgnos = Vec::from_iter(changed.chain(cut));
            if !is_in_wal
                && let Ok(main) = Current::open(&self.primary.paths.main)
                && let Ok(free) = freelist_leaves(&*main)
            {
                pgnos.extend(free.difference(pages.free_leaves(old)));
            }
            if page_count > 0 {
                keep(pages, pgnos, old);
            }
            pages.sync();
        });
    }

    /// Notes the checksums of all pages, before a transaction in a rollback mode writes the file.
    /// Its rollback after a crash leaves other bytes in free pages.
    pub fn before_journal_sync(&self) {
        self.locked(|_, _| {});
    }

    /// Keeps the pages whose frames begin in a write to the WAL.
    pub fn before_wal_write(&self, offset: u64, data: &[u8]) {
        self.locked(|pages, old| {
            let frame_len = (WAL_FRAME_HEADER_LEN + pages.sums().page_size().len()) as u64;
            let first = (offset.saturating_sub(WAL_HEADER_LEN as u64)).next_multiple_of(frame_len);
            let starts = (0..).map(|index| WAL_HEADER_LEN as u64 + first + index * frame_len);
            let numbers = starts.map_while(|start| {
                let bytes = data.get(usize::try_from(start - offset).ok()?..)?;
                Some(u32::from_be_bytes(*bytes.first_chunk()?))
            });
            keep(pages, numbers.filter_map(Pgno::new).collect(), old);
        });
    }

    /// Keeps the pages that a write of `len` bytes to the database file changes.
    pub fn before_file_write(&self, main: &File, offset: u64, len: usize) {
        self.locked(|pages, _| {
            let size = pages.sums().page_size();
            let page_len = u64::from(size.get());
            let numbers = offset / page_len + 1..=(offset + len as u64).div_ceil(page_len);
            let pgnos = numbers.filter_map(|no| Pgno::new(no.try_into().ok()?));
            let mut read = |pgno, page: &mut [u8]| read_full(main, page, size.offset(pgno)).is_ok();
            keep(pages, pgnos.collect(), &mut read);
        });
    }

    /// Keeps all pages that end after `len` bytes, before the file loses them.
    pub fn before_cut(&self, len: u64) {
        self.locked(|pages, old| {
            let (size, page_count) = (pages.sums().page_size(), pages.sums().page_count());
            let first = u32::try_from(len / u64::from(size.get())).unwrap_or(u32::MAX);
            let pgnos = (first..page_count).filter_map(|index| Pgno::new(index + 1));
            keep(pages, pgnos.collect(), old);
            pages.sync();
        });
    }
}

fn keep(pages: &mut FormerPages, mut pgnos: Vec<Pgno>, read: ReadPage<'_>) {
    pgnos.retain(|pgno| pages.lacks(*pgno));
    if !pgnos.is_empty() {
        pages.leave_room_beside(pgnos.len());
        pages.keep(&pgnos, read);
    }
}
