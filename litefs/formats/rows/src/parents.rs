//! The parent of each page of a table, in four bytes and one flag a page.
//!
//! The parent of an overflow page is the page that points to it. Indexes are left out. A walk can
//! pause and go on after later commits, because it skips the subtrees that are still mapped.
//!
//! INV-FEED-2: if a page is mapped, each page below it has its true parent here. A freed page may
//! keep a stale parent, which at worst makes a table look written once.

use std::collections::BTreeSet;

use crate::btree::{Cell, Chain, Header, MAX_DEPTH};
use crate::{Error, Pages};

/// Both vectors are indexed by page number. The parent zero is none.
#[derive(Default)]
pub(crate) struct Parents {
    parents: Vec<u32>,
    is_mapped: Vec<bool>,
}

/// One walk, which may map `allowance` more pages.
pub(crate) struct Walk<'a> {
    pub(crate) pages: &'a mut dyn Pages,
    pub(crate) header: Header,
    pub(crate) allowance: usize,
}

impl Parents {
    pub(crate) fn resize(&mut self, page_count: u32) {
        let len = page_count as usize + 1;
        if len > self.parents.capacity() {
            // Doubling would waste too much for a large database.
            let more = len + len / 16 - self.parents.len();
            self.parents.reserve_exact(more);
            self.is_mapped.reserve_exact(more);
        }
        self.parents.resize(len, 0);
        self.is_mapped.resize(len, false);
    }

    /// Forgets written pages and all pages above them, and returns both.
    pub(crate) fn forget(&mut self, written: impl Iterator<Item = u32>) -> BTreeSet<u32> {
        let mut dirty = BTreeSet::new();
        for mut pgno in written {
            while let Some(parent) = self.parents.get_mut(pgno as usize)
                && pgno != 0
                && dirty.insert(pgno)
            {
                self.is_mapped[pgno as usize] = false;
                pgno = std::mem::take(parent);
            }
        }
        dirty
    }

    /// Maps a tree. After `TooMuch`, another call goes on where this one stopped.
    pub(crate) fn map(&mut self, walk: &mut Walk<'_>, root: u32) -> Result<(), Error> {
        self.map_tree(walk, root, 0, 0)
    }

    fn map_tree(
        &mut self,
        walk: &mut Walk<'_>,
        pgno: u32,
        parent: u32,
        depth: usize,
    ) -> Result<(), Error> {
        if self.adopt(pgno, parent)? {
            return Ok(());
        }
        if walk.allowance == 0 {
            return Err(Error::TooMuch);
        }
        if depth > MAX_DEPTH {
            return Err(Error::Malformed(pgno));
        }
        let node = walk.header.node(walk.pages, pgno)?;
        for child in node.children {
            self.map_tree(walk, child, pgno, depth + 1)?;
        }
        for cell in node.cells.iter().filter(|cell| cell.overflow.is_some()) {
            self.map_chain(walk, cell, pgno)?;
        }
        self.finish(walk, pgno);
        Ok(())
    }

    fn map_chain(&mut self, walk: &mut Walk<'_>, cell: &Cell, owner: u32) -> Result<(), Error> {
        let (mut chain, mut pgnos, mut part) = (Chain::of(cell, walk.header), vec![], vec![]);
        while let Some(pgno) = chain.next_pgno()
            && !self.adopt(pgno, pgnos.last().copied().unwrap_or(owner))?
        {
            if walk.allowance == 0 {
                return Err(Error::TooMuch);
            }
            if pgnos.len() >= self.parents.len() {
                return Err(Error::Malformed(pgno));
            }
            pgnos.push(pgno);
            part.clear();
            chain.read(walk.pages, &mut part)?;
        }
        pgnos.into_iter().for_each(|pgno| self.finish(walk, pgno));
        Ok(())
    }

    /// Sets the parent of a page. Returns whether the page is mapped already.
    fn adopt(&mut self, pgno: u32, parent: u32) -> Result<bool, Error> {
        let slot = self.parents.get_mut(pgno as usize).filter(|_| pgno != 0);
        let mut former = std::mem::replace(slot.ok_or(Error::Malformed(parent))?, parent);
        if former != parent {
            // INV-FEED-2: a freed parent may come back with the same bytes, and so without a write.
            for _ in 0..self.parents.len() {
                let Some(above) = self.parents.get(former as usize).filter(|_| former != 0) else {
                    break;
                };
                self.is_mapped[former as usize] = false;
                former = *above;
            }
        }
        Ok(self.is_mapped[pgno as usize])
    }

    fn finish(&mut self, walk: &mut Walk<'_>, pgno: u32) {
        self.is_mapped[pgno as usize] = true;
        walk.allowance = walk.allowance.saturating_sub(1);
    }
}
