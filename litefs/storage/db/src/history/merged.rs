//! The last version of each page in a series of records.
//!
//! Only the first pages are copied. The others stay in their records, and are decoded when they are
//! read. So a large record is in memory once.

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::Bytes;
use litefs_ltx::{Checksum, Decoder, PageSize, Pgno, page_checksum};

use crate::range::LtxRange;
use crate::{DbError, DbFiles};

/// The most bytes of pages that are copied.
const COPIED_LEN: usize = 1 << 20;

#[derive(Debug)]
enum Page {
    Copied(Vec<u8>),
    /// The page as it lies in its record, which has been verified.
    InRecord(Bytes),
}

/// The pages of a series of records, and the size of the database after them.
#[derive(Debug)]
pub(crate) struct Merged {
    pub(crate) page_size: PageSize,
    pub(crate) page_count: u32,
    pages: BTreeMap<Pgno, Page>,
}

impl Merged {
    /// Makes the state of a database without pages.
    pub(crate) fn empty(page_size: PageSize) -> Merged {
        Merged {
            page_size,
            page_count: 0,
            pages: BTreeMap::new(),
        }
    }

    /// Decodes and verifies records, oldest first.
    pub(crate) fn of(files: &DbFiles, records: &[LtxRange]) -> Result<Option<Merged>, DbError> {
        let mut merged: Option<Merged> = None;
        for record in records {
            let mut decoder = Decoder::new(&record.ltx).map_err(files.ltx_error())?;
            let header = decoder.header().clone();
            let m = merged.get_or_insert_with(|| Merged::empty(header.page_size));
            if header.commit == 0 || header.page_size != m.page_size {
                *m = Merged::empty(header.page_size);
            }
            let (mut buf, mut begin) = (vec![0; header.page_size.len()], decoder.offset());
            while let Some(pgno) = decoder.next_page(&mut buf).map_err(files.ltx_error())? {
                let page = match m.pages.len() * buf.len() < COPIED_LEN {
                    true => Page::Copied(buf.clone()),
                    false => Page::InRecord(record.ltx.slice(begin..decoder.offset())),
                };
                m.pages.insert(pgno, page);
                begin = decoder.offset();
            }
            decoder.finish().map_err(files.ltx_error())?;
            m.page_count = header.commit;
            if let Some(past) = Pgno::new(header.commit.saturating_add(1)) {
                m.pages.split_off(&past);
            }
        }
        Ok(merged)
    }

    fn bytes_of<'a>(&self, page: &'a Page) -> Cow<'a, [u8]> {
        match page {
            Page::Copied(bytes) => Cow::Borrowed(bytes),
            Page::InRecord(stored) => match litefs_ltx::decode_page(stored, self.page_size) {
                Ok(bytes) => Cow::Owned(bytes),
                Err(error) => unreachable!("a page that was decoded once fails now: {error}"),
            },
        }
    }

    /// Returns a page, if one of the records has it.
    pub(crate) fn page(&self, pgno: Pgno) -> Option<Cow<'_, [u8]>> {
        Some(self.bytes_of(self.pages.get(&pgno)?))
    }

    /// Returns all pages, in order.
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (Pgno, Cow<'_, [u8]>)> {
        (self.pages.iter()).map(|(pgno, page)| (*pgno, self.bytes_of(page)))
    }

    /// Returns how many bytes of pages were copied out of the records, at most.
    pub(crate) fn copied_len(&self) -> usize {
        (self.pages.len() * self.page_size.len()).min(COPIED_LEN)
    }

    /// Returns the page numbers, in order.
    pub(crate) fn numbers(&self) -> impl DoubleEndedIterator<Item = Pgno> {
        self.pages.keys().copied()
    }

    pub(crate) fn sums(&self) -> Vec<(Pgno, Checksum)> {
        let sum = |(pgno, page): (Pgno, Cow<'_, [u8]>)| (pgno, page_checksum(pgno, &page));
        self.iter().map(sum).collect()
    }
}

/// Calls `each` with every page of an LTX file. Returns `false` without calling `each` if the
/// file's header is invalid or its page size differs from `page_size`.
pub(crate) fn each_page(
    ltx: &[u8],
    page_size: PageSize,
    mut each: impl FnMut(Pgno, &[u8]),
) -> Result<bool, litefs_ltx::LtxError> {
    let mut decoder = match Decoder::new(ltx) {
        Ok(decoder) if decoder.header().page_size == page_size => decoder,
        _ => return Ok(false),
    };
    let mut page = vec![0; page_size.len()];
    while let Some(pgno) = decoder.next_page(&mut page)? {
        each(pgno, &page);
    }
    Ok(true)
}
