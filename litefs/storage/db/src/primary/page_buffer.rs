//! The pages of a range on their way into the log.
//!
//! A large range must not be in memory twice, as pages and as LTX. So its pages are read into
//! chunks, and each chunk is freed as soon as the encoder has passed it.

use std::ops::Deref;

use bytes::{Bytes, BytesMut};
use litefs_ltx::Pgno;

use litefs_base::memory::MAPPED_LEN;

/// The bytes of one page.
#[derive(Debug)]
pub(super) enum PageData<'a> {
    Borrowed(&'a [u8]),
    InChunk(Bytes),
}

impl Deref for PageData<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            PageData::Borrowed(page) => page,
            PageData::InChunk(page) => page,
        }
    }
}

/// Pages with their numbers.
pub(super) type PageList<'a> = Vec<(Pgno, PageData<'a>)>;

/// Collects copies of pages.
#[derive(Debug, Default)]
pub(super) struct PageBuffer {
    /// The room that is left in the newest chunk.
    room: BytesMut,
    pages: PageList<'static>,
    len: usize,
}

impl PageBuffer {
    pub(super) fn push(&mut self, pgno: Pgno, page: &[u8]) {
        if self.room.capacity() < page.len() {
            self.room = BytesMut::with_capacity(self.len.clamp(4 * page.len(), MAPPED_LEN));
        }
        self.room.extend_from_slice(page);
        let copy = self.room.split().freeze();
        self.pages.push((pgno, PageData::InChunk(copy)));
        self.len += page.len();
    }

    /// Returns how many bytes the pages have together.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn into_pages(self) -> PageList<'static> {
        self.pages
    }
}
