//! Finds good copies of pages on this node, and writes good copies over damaged pages (INV-ROT-2).

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::atomic::Ordering;

use litefs_fuse::Current;
use litefs_ltx::{Checksum, Decoder, PageSize, Pgno, page_checksum};

use super::check::Found;
use crate::damage::steps;
use crate::{DbError, Inner, Repair, View};
use litefs_base::files::read_full;

/// The most bytes of pages that are copied at a time.
pub const BATCH_LEN: usize = 512 << 10;

/// Pages and their bytes.
pub(crate) type Copies = BTreeMap<Pgno, Vec<u8>>;

impl Repair<'_> {
    /// Returns those of the pages that the files or the log have with the given checksum, up to
    /// [`BATCH_LEN`] bytes. It takes no lock, because the checksum proves the bytes.
    pub fn copies_of(&self, wanted: &[(Pgno, Checksum)]) -> Copies {
        let page_size = self.log.end().map(|end| end.page_size);
        let Some(page_size) = page_size.filter(|_| !wanted.is_empty()) else {
            return Copies::new();
        };
        let mut search = Search {
            wanted: wanted.iter().copied().collect(),
            found: Copies::new(),
        };
        let mut page = vec![0; page_size.len()];
        if let Ok(Some(view)) = View::open_as(self.paths, true, Some(page_size))
            && view.page_size == page_size
        {
            for (pgno, _) in wanted {
                if !search.is_over() && view.page(*pgno, &mut page).is_ok() {
                    search.offer(*pgno, &page);
                }
            }
        }
        let mut records = self.log.newest_first().map_while(Result::ok);
        while !search.is_over()
            && let Some(record) = records.next()
            && let Ok(mut decoder) = Decoder::new(&record.ltx)
            && decoder.header().page_size == page_size
        {
            while let Ok(Some(pgno)) = decoder.next_page(&mut page) {
                search.offer(pgno, &page);
            }
        }
        search.found
    }

    /// Takes good copies of the damaged pages from a log that is about to be reset.
    pub(crate) fn rescue_copies(&self) {
        let copies = self.copies_of(&self.damage.damaged_pages(usize::MAX));
        self.damage.known.lock().rescued = copies;
    }

    /// Restores the damaged pages that this node's own log has.
    ///
    /// # Errors
    /// The disk fails.
    pub fn mend_from_log(&self) -> Result<(), DbError> {
        let rescued = std::mem::take(&mut self.damage.known.lock().rescued);
        if !rescued.is_empty() {
            self.mend(rescued, "the log")?;
        }
        while !std::mem::replace(&mut self.damage.known.lock().is_log_searched, true) {
            let copies = self.copies_of(&self.damage.damaged_pages(usize::MAX));
            if copies.is_empty() {
                break;
            }
            self.damage.known.lock().is_log_searched = false;
            if self.mend(copies, "the log")? == 0 {
                break;
            }
        }
        Ok(())
    }

    /// Writes copies over the damaged pages whose checksums they have. Returns how many pages are
    /// not damaged any more: none if programs are in the way.
    ///
    /// May use the mount: call it from a thread that serves none of its requests.
    ///
    /// # Errors
    /// The disk fails.
    pub fn mend(&self, mut copies: Copies, source: &str) -> Result<usize, DbError> {
        // Keeps a change of the role away, whose locks go together with those of a reader.
        let Some(_revoking) = self.revoking.try_write() else {
            return Ok(0);
        };
        let is_mounted = self.node.invalidator().is_some();
        let has_writers = self.status.is_writable() && is_mounted;
        let still = match has_writers {
            true => self.keep_writers_off(true)?,
            false => None,
        };
        let mut inner = self.state.lock();
        if is_mounted && self.status.is_writable() != still.is_some() {
            return Ok(0);
        }
        copies.retain(|pgno, page| {
            inner.page_size.map(PageSize::len) == Some(page.len())
                && self.damage.is_page_damaged(*pgno)
                && inner.checksums.get(*pgno) == Some(page_checksum(*pgno, page))
        });
        let damaged = self.confirm(&mut inner, copies.keys().copied().collect())?;
        let (Some(damaged), Some(page_size)) = (damaged, inner.page_size) else {
            return Ok(0);
        };
        if !damaged.is_empty() {
            self.keep_damaged(page_size, &damaged)?;
            let was_unwritten = self.is_unwritten(&inner);
            let pages = damaged.keys().map(|pgno| (*pgno, &copies[pgno]));
            if let Some(still) = &still {
                // The write goes through the mount, whose cache may have the file.
                drop(inner); // INV-ROLE-2
                let write = || self.write_copies(&still.main, page_size, pages);
                self.node.in_mount(write)?;
                inner = self.state.lock();
            } else {
                self.write_as_only_writer(&mut inner, page_size, pages)?;
            }
            if was_unwritten {
                inner.stamp = self.files.stamp();
            }
        }
        drop(inner);
        drop(still);
        self.files.sync_contents()?;
        let mut damage = self.damage.known.lock();
        damage.pages.retain(|pgno, _| !copies.contains_key(pgno));
        let healed = &self.status.activity.healed_count;
        healed.fetch_add(copies.len() as u64, Ordering::Relaxed);
        if !copies.is_empty() {
            let (pages, left) = (copies.len(), damage.pages.len());
            tracing::warn!(db = %self.name, pages, left, source, "damaged pages are healed");
        }
        Ok(copies.len())
    }

    fn write_as_only_writer<'a>(
        &self,
        inner: &mut Inner,
        page_size: PageSize,
        pages: impl Iterator<Item = (Pgno, &'a Vec<u8>)>,
    ) -> Result<(), DbError> {
        let main = self.files.open_main()?;
        let written = self.write_copies(&main, page_size, pages);
        if let Some(inner) = inner.read_only() {
            inner.readers.seal_own_writes();
        }
        written
    }

    fn write_copies<'a>(
        &self,
        main: &File,
        page_size: PageSize,
        mut pages: impl Iterator<Item = (Pgno, &'a Vec<u8>)>,
    ) -> Result<(), DbError> {
        let disk = &self.node.disk;
        pages
            .try_for_each(|(pgno, page)| {
                disk.write_all_at(steps::WRITE, main, page, page_size.offset(pgno))
            })
            .map_err(DbError::io("write", &self.paths.main))
    }

    /// Copies damaged pages to `quarantine`, each after its number. Leaves out those that are
    /// unreadable or all zeros.
    fn keep_damaged(&self, page_size: PageSize, damaged: &Found) -> Result<(), DbError> {
        let path = &self.paths.main;
        let main = Current::open(path).map_err(DbError::io("open", path))?;
        let (mut kept, mut page) = (Vec::new(), vec![0; page_size.len()]);
        for pgno in damaged.keys() {
            page.fill(0);
            if read_full(&main, &mut page, page_size.offset(*pgno)).is_ok()
                && page.iter().any(|byte| *byte != 0)
            {
                kept.extend(pgno.get().to_be_bytes());
                kept.extend(&page);
            }
        }
        let Some(first) = damaged.keys().next().filter(|_| !kept.is_empty()) else {
            return Ok(());
        };
        let path = self.files.aside(&format!("damaged-pages-{first}"))?;
        let disk = &self.node.disk;
        disk.write_synced(steps::KEEP, &path, &kept)
            .and_then(|()| disk.sync_dir(steps::KEEP, path.parent().unwrap_or(&path)))
            .map_err(DbError::io("write", &path))
    }

    /// Forgets the damaged pages that were written since: by a transaction, a snapshot or a copy.
    pub fn forget_replaced_damage(&self) {
        let pages: Vec<Pgno> = self.damage.known.lock().pages.keys().copied().collect();
        let page_size = PageSize::new(self.status.published().page_size);
        let now = page_size.and_then(|size| self.read_checksums(size, pages.into_iter()).ok());
        let now = now.unwrap_or_default();
        let inner = self.state.lock();
        let mut damage = self.damage.known.lock();
        (damage.pages).retain(|pgno, page| now.get(pgno) != Some(&page.logged));
        let before = damage.pages.len();
        (damage.pages).retain(|pgno, page| inner.checksums.get(*pgno) == Some(page.logged));
        if damage.pages.len() < before && self.status.is_writable() {
            tracing::warn!(
                db = %self.name, pages = before - damage.pages.len(),
                "a program has written over damaged pages; if it read them first, its commit took \
                 the damage to all nodes: run `PRAGMA integrity_check`"
            );
        }
    }
}

/// A search for pages by their checksums.
struct Search {
    wanted: BTreeMap<Pgno, Checksum>,
    found: Copies,
}

impl Search {
    fn is_over(&self) -> bool {
        let page_len = self.found.values().next().map_or(0, Vec::len);
        self.wanted.is_empty() || self.found.len() * page_len >= BATCH_LEN
    }

    fn offer(&mut self, pgno: Pgno, page: &[u8]) {
        let wanted = self.wanted.get(&pgno).filter(|_| !self.is_over());
        if wanted.is_some_and(|sum| *sum == page_checksum(pgno, page)) {
            self.wanted.remove(&pgno);
            self.found.insert(pgno, page.to_vec());
        }
    }
}
