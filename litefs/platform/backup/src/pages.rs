//! Reads any page of a state straight from the store, so that a restore needs no copy on disk.
//!
//! One pass checks the whole state (INV-BACKUP-4), and notes where each page is. That takes 16
//! bytes of memory a page.

use std::collections::VecDeque;

use bytes::Bytes;
use litefs_ltx::{Header, Pgno, StreamReader, page_checksum};

use crate::download::{Pace, fetch};
use crate::restore::{Mark, Sink};
use crate::store::Files;
use crate::{Error, Plan};

/// One request reads the pages that begin within so many bytes.
const BLOCK_LEN: u64 = 512 << 10;
const CACHED_COUNT: usize = 8;

/// The place of a page. The offset is zero for the lock page, which no file has.
#[derive(Debug, Clone, Copy, Default)]
struct PageLocation {
    offset: u64,
    file_index: u32,
    checksum: u32,
}

#[derive(Debug, Default)]
struct Index {
    headers: Vec<Header>,
    places: Vec<PageLocation>,
}

fn short_checksum(pgno: Pgno, page: &[u8]) -> u32 {
    (page_checksum(pgno, page).get() & 0xffff_ffff) as u32
}

impl Sink for Index {
    fn begin(&mut self, header: &Header) {
        self.headers.push(header.clone());
    }

    fn page(&mut self, pgno: Pgno, data: &[u8], offset: u64) -> Result<(), Error> {
        let len = self.places.len().max(pgno.index() + 1);
        self.places.resize(len, PageLocation::default());
        self.places[pgno.index()] = PageLocation {
            offset,
            file_index: u32::try_from(self.headers.len() - 1).unwrap_or(u32::MAX),
            checksum: short_checksum(pgno, data),
        };
        Ok(())
    }

    fn mark(&mut self, _: &Mark) -> Result<(), Error> {
        Ok(())
    }

    fn advance(&mut self, _: u64) {}
}

/// The pages of one state in the store.
pub struct Pages<'a> {
    files: &'a dyn Files,
    plan: &'a Plan,
    downloads: Vec<(String, u64)>,
    index: Index,
    /// Blocks by their file's index and their offset, the last used one first.
    cached: VecDeque<((usize, u64), Bytes)>,
}

impl std::fmt::Debug for Pages<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Pages").finish_non_exhaustive()
    }
}

impl<'a> Pages<'a> {
    /// Downloads and checks a state.
    ///
    /// # Errors
    /// Damage; the store fails.
    pub fn open(files: &'a dyn Files, plan: &'a Plan, pace: Pace) -> Result<Pages<'a>, Error> {
        let mut index = Index::default();
        plan.read(files, pace, None, &mut index)?;
        let downloads = plan.downloads().into_iter().rev().collect();
        Ok(Pages {
            files,
            plan,
            downloads,
            index,
            cached: VecDeque::new(),
        })
    }

    /// Reads bytes of the database that lie within one page.
    ///
    /// # Errors
    /// The store fails, or has lost the page since the check.
    pub fn read_at(&mut self, out: &mut [u8], offset: u64) -> Result<(), Error> {
        let size = u64::from(self.plan.state.page_size.get());
        let outside = || Error::Local(format!("no page has {} bytes at {offset}", out.len()));
        let pgno = u32::try_from(offset / size + 1).ok().and_then(Pgno::new);
        let page = self.page(pgno.ok_or_else(outside)?)?;
        let start = usize::try_from(offset % size).unwrap_or(0);
        let bytes = page.get(start..start + out.len()).ok_or_else(outside)?;
        out.copy_from_slice(bytes);
        Ok(())
    }

    fn page(&mut self, pgno: Pgno) -> Result<Vec<u8>, Error> {
        let size = self.plan.state.page_size;
        let mut page = vec![0; size.len()];
        let Some(&place) = self
            .index
            .places
            .get(pgno.index())
            .filter(|it| it.offset > 0)
        else {
            return Ok(page);
        };
        let (index, key) = (place.file_index as usize, self.plan.folder.own());
        let (header, (start, block)) = (
            self.index.headers[index].clone(),
            self.block(index, place.offset)?,
        );
        let rest = usize::try_from(place.offset - start)
            .ok()
            .and_then(|at| block.get(at..));
        let mut earlier = (1..pgno.get()).rev().filter_map(Pgno::new);
        let reader = match earlier.find(|it| *it != size.lock_pgno()) {
            Some(last) => Ok(StreamReader::resume(
                header,
                last,
                place.offset,
                rest.unwrap_or(&[]),
            )),
            None => StreamReader::new(&block[..]),
        };
        let found = reader.and_then(|mut it| it.next_page(&mut page));
        let found = found.map_err(|error| Error::in_file(&key, error))?;
        match found == Some(pgno) && short_checksum(pgno, &page) == place.checksum {
            true => Ok(page),
            false => Err(Error::damaged(
                &key,
                "a file has changed during the restore",
            )),
        }
    }

    /// Returns a part of a file with the page at `offset`, and the offset of that part.
    fn block(&mut self, index: usize, offset: u64) -> Result<(u64, Bytes), Error> {
        if let Some(record) = self.plan.records.iter().rev().nth(index) {
            return Ok((0, record.ltx.clone()));
        }
        let (key, len) = &self.downloads[index - self.plan.records.len()];
        let start = offset - offset % BLOCK_LEN;
        let end = (start + BLOCK_LEN + 2 * u64::from(self.plan.state.page_size.get())).min(*len);
        let known = self.cached.iter().position(|it| it.0 == (index, start));
        let block = match known.and_then(|at| self.cached.remove(at)) {
            Some((_, block)) => block,
            None => fetch(self.files, key, &(start..end), Pace::MODEST)?,
        };
        self.cached.push_front(((index, start), block.clone()));
        self.cached.truncate(CACHED_COUNT);
        Ok((start, block))
    }
}
