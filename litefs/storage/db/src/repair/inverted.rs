//! Finds the pages that litefs 0.2.0 to 0.5.0 have damaged beside SQLite 3.55.
//!
//! Those versions inverted the first byte of a commit's last page, before they computed its
//! checksum. So all nodes and the backup have the damage, and only the page itself shows it.
//!
//! SQLite begins each page with a byte below 0x80: the magic string, the type of a b-tree page or
//! of a pointer map's entry, or a page number (sqlite.org/fileformat2.html, section 1). Only a
//! database of more than 2^31 pages has larger numbers.

use std::ops::Range;

use litefs_ltx::{PageSize, Pgno};
use litefs_sqlite_format::header::DB_HEADER_LEN;

use crate::{DbError, Repair, View};

/// The bytes of the header that are "reserved for expansion", and zero.
const RESERVED: Range<usize> = 72..92;
/// The types of the schema's root page: an interior page or a leaf of a table.
const TABLE_TYPES: [u8; 2] = [5, 13];

/// Returns whether a first page is not encrypted. SQLCipher may leave only its first bytes plain.
pub(crate) fn is_plain(first_page: &[u8]) -> bool {
    first_page[RESERVED].iter().all(|byte| *byte == 0)
        && TABLE_TYPES.contains(&first_page[DB_HEADER_LEN])
}

impl Repair<'_> {
    /// Counts the pages whose first byte is inverted. An encrypted database tells nothing.
    ///
    /// # Errors
    /// The disk fails.
    pub fn count_inverted_pages(&self) -> Result<u64, DbError> {
        let page_size = PageSize::new(self.status.published().page_size);
        let Some(view) = View::open_as(self.paths, true, page_size)? else {
            return Ok(0);
        };
        let mut page = view.first_page()?;
        if !is_plain(&page) || view.page_count >= 1 << 31 {
            return Ok(0);
        }
        let mut count = 0;
        for pgno in (1..=view.page_count).filter_map(Pgno::new) {
            (view.page(pgno, &mut page)).map_err(DbError::io("read", &self.paths.main))?;
            count += u64::from(page[0] >= 0x80);
        }
        Ok(count)
    }
}
