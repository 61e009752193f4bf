//! The source of pages, and the pages of a commit.

use std::collections::BTreeMap;
use std::sync::Arc;

/// The bytes of one page.
pub type Page = Arc<[u8]>;

/// The pages of a database in one state.
pub trait Pages {
    /// Returns a page, or `None` if this version of it cannot be read.
    fn page(&mut self, pgno: u32) -> Option<Page>;
}

/// The writes of one commit.
#[derive(Debug, Clone, Default)]
pub struct Commit {
    /// Each written page. `None` stands for a page whose new bytes are unknown.
    pub pages: BTreeMap<u32, Option<Page>>,
    /// How many pages the database has afterwards.
    pub page_count: u32,
}

/// Why rows cannot be named.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The source lacks the page.
    #[error("page {0} cannot be read in the wanted version")]
    Missing(u32),
    /// The page breaks SQLite's file format. It may be encrypted.
    #[error("page {0} is not in SQLite's file format")]
    Malformed(u32),
    /// The work has reached its bound.
    #[error("too many pages")]
    TooMuch,
}

/// A state of a database, with later writes on top.
pub(crate) struct Overlay<'a> {
    pub(crate) below: &'a mut dyn Pages,
    pub(crate) commits: &'a [Commit],
}

impl Pages for Overlay<'_> {
    fn page(&mut self, pgno: u32) -> Option<Page> {
        match (self.commits.iter().rev()).find_map(|commit| commit.pages.get(&pgno)) {
            Some(written) => written.clone(),
            None => self.below.page(pgno),
        }
    }
}
