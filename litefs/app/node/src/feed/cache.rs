//! The pages that a feed has seen last, in their versions at the feed's position.
//!
//! The cache saves reads. On a primary it also has old versions that a checkpoint has overwritten
//! before the capture.

use std::collections::{BTreeMap, HashMap};

use litefs_rows::{Commit, Page, Pages};

/// More than this hardly helps.
const MAX_LEN: usize = 2 << 20;

/// Two generations of pages. The older one is dropped when the newer one has half of the room.
#[derive(Default)]
pub(super) struct Cache {
    newer: HashMap<u32, Page>,
    older: HashMap<u32, Page>,
    len: usize,
}

impl Cache {
    pub(super) fn set_len(&mut self, len: usize) {
        self.len = len.min(MAX_LEN);
        // A feed's room shrinks when others start, also while it is idle.
        for pages in [&mut self.older, &mut self.newer] {
            let page_len = pages.values().next().map_or(0, |page| page.len());
            if 2 * pages.len().saturating_sub(1) * page_len > self.len {
                *pages = HashMap::new();
            }
        }
    }

    /// Moves the cache past a commit.
    pub(super) fn apply(&mut self, commit: &Commit) {
        self.forget(commit.pages.keys());
        for (pgno, page) in &commit.pages {
            page.iter().for_each(|page| self.insert(*pgno, page));
        }
    }

    /// Forgets pages that a range has changed or cut off.
    pub(super) fn forget<'a>(&mut self, pgnos: impl Iterator<Item = &'a u32>) {
        for pgno in pgnos {
            self.older.remove(pgno);
            self.newer.remove(pgno);
        }
    }

    fn get(&mut self, pgno: u32) -> Option<Page> {
        let page = self
            .newer
            .get(&pgno)
            .cloned()
            .or_else(|| self.older.remove(&pgno))?;
        self.insert(pgno, &page);
        Some(page)
    }

    fn insert(&mut self, pgno: u32, page: &Page) {
        if 2 * self.newer.len() * page.len() >= self.len {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(pgno, page.clone());
    }
}

/// The pages before a range that has been taken from the tap.
pub(super) struct Before<'a> {
    pub(super) cache: &'a mut Cache,
    /// The old versions of the range's pages.
    pub(super) old: &'a BTreeMap<u32, Option<Page>>,
    pub(super) after: &'a mut dyn Pages,
}

impl Pages for Before<'_> {
    fn page(&mut self, pgno: u32) -> Option<Page> {
        if let Some(page) = self.cache.get(pgno) {
            return Some(page);
        }
        let page = (self.old.get(&pgno).cloned()).unwrap_or_else(|| self.after.page(pgno))?;
        self.cache.insert(pgno, &page);
        Some(page)
    }
}
