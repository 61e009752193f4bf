//! Parses b-tree pages (section 1.6) and overflow pages (section 1.7). Any bytes give a value or an
//! error.

use std::ops::Range;

use crate::{Error, Page, Pages};

/// SQLite refuses deeper trees (`BTCURSOR_MAX_DEPTH` in btreeInt.h).
pub(crate) const MAX_DEPTH: usize = 20;
const DB_HEADER_LEN: usize = 100;

/// The fields of the database header that reading rows depends on (section 1.3).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Header {
    /// The page size less the reserved bytes.
    pub(crate) usable_len: usize,
    pub(crate) schema_cookie: u32,
    /// 1 is UTF-8, 2 is UTF-16le, and 3 is UTF-16be.
    pub(crate) encoding: u32,
}

/// A b-tree page.
pub(crate) struct Node {
    /// The keys are row ids. Otherwise the tree is an index or a `WITHOUT ROWID` table.
    pub(crate) has_rowids: bool,
    pub(crate) children: Vec<u32>,
    /// The cells that have a payload.
    pub(crate) cells: Vec<Cell>,
}

/// A cell with a payload.
pub(crate) struct Cell {
    /// Zero in a tree without row ids.
    pub(crate) rowid: i64,
    pub(crate) payload_len: usize,
    /// The first overflow page.
    pub(crate) overflow: Option<u32>,
    page: Page,
    local: Range<usize>,
}

impl Cell {
    /// Returns the part of the payload that is on the b-tree page.
    pub(crate) fn local(&self) -> &[u8] {
        &self.page[self.local.clone()]
    }
}

impl Header {
    pub(crate) fn read(pages: &mut dyn Pages) -> Result<Header, Error> {
        let page = pages.page(1).ok_or(Error::Missing(1))?;
        let parse = || {
            let usable_len = page.len().checked_sub(usize::from(*page.get(20)?))?;
            // Section 1.3.4: "the usable size is not allowed to be less than 480".
            (page.starts_with(b"SQLite format 3\0") && usable_len >= 480).then_some(Header {
                usable_len,
                schema_cookie: be32(&page, 40)?,
                encoding: be32(&page, 56)?,
            })
        };
        parse().ok_or(Error::Malformed(1))
    }

    /// Reads a b-tree page.
    pub(crate) fn node(self, pages: &mut dyn Pages, pgno: u32) -> Result<Node, Error> {
        let page = pages.page(pgno).ok_or(Error::Missing(pgno))?;
        let start = if pgno == 1 { DB_HEADER_LEN } else { 0 };
        self.parse_node(&page, start).ok_or(Error::Malformed(pgno))
    }

    fn parse_node(self, page: &Page, start: usize) -> Option<Node> {
        let bytes = page.get(..self.usable_len)?;
        let (has_rowids, is_leaf) = match bytes.get(start)? {
            2 => (false, false),
            5 => (true, false),
            10 => (false, true),
            13 => (true, true),
            _ => return None,
        };
        let (mut children, mut cells) = (Vec::new(), Vec::new());
        let pointers = start + if is_leaf { 8 } else { 12 };
        for index in 0..be16(bytes, start + 3)? {
            let mut offset = be16(bytes, pointers + 2 * index)?;
            if !is_leaf {
                children.push(be32(bytes, offset)?);
                offset += 4;
            }
            if is_leaf || !has_rowids {
                cells.push(self.parse_cell(page, offset, has_rowids)?);
            }
        }
        if !is_leaf {
            children.push(be32(bytes, start + 8)?);
        }
        Some(Node {
            has_rowids,
            children,
            cells,
        })
    }

    fn parse_cell(self, page: &Page, mut offset: usize, has_rowid: bool) -> Option<Cell> {
        let bytes = page.get(..self.usable_len)?;
        let payload_len = i32::try_from(varint(bytes, &mut offset)?).ok()?;
        let payload_len = usize::try_from(payload_len).ok()?;
        let rowid = match has_rowid {
            true => varint(bytes, &mut offset)?.cast_signed(),
            false => 0,
        };
        let local = offset..offset + self.local_len(payload_len, has_rowid);
        bytes.get(local.clone())?;
        let overflow = match local.len() < payload_len {
            true => Some(be32(bytes, local.end)?),
            false => None,
        };
        Some(Cell {
            rowid,
            payload_len,
            overflow,
            page: page.clone(),
            local,
        })
    }

    /// Returns how much of a payload stays on the b-tree page. X, M and K are as in section 1.6.
    fn local_len(self, payload_len: usize, has_rowid: bool) -> usize {
        let usable = self.usable_len;
        let x = match has_rowid {
            true => usable - 35,
            false => (usable - 12) * 64 / 255 - 23,
        };
        if payload_len <= x {
            return payload_len;
        }
        let m = (usable - 12) * 32 / 255 - 23;
        let k = m + (payload_len - m) % (usable - 4);
        if k <= x { k } else { m }
    }
}

/// Reads the overflow pages of a cell, one after the other.
pub(crate) struct Chain {
    next: u32,
    left_len: usize,
    usable_len: usize,
}

impl Chain {
    pub(crate) fn of(cell: &Cell, header: Header) -> Chain {
        Chain {
            next: cell.overflow.unwrap_or(0),
            left_len: cell.payload_len - cell.local.len(),
            usable_len: header.usable_len,
        }
    }

    /// Returns the number of the next page, or `None` at the end of the payload.
    pub(crate) fn next_pgno(&self) -> Option<u32> {
        (self.left_len > 0).then_some(self.next)
    }

    /// Reads the next page, and appends its part of the payload to `out`.
    pub(crate) fn read(&mut self, pages: &mut dyn Pages, out: &mut Vec<u8>) -> Result<(), Error> {
        let page = pages.page(self.next).ok_or(Error::Missing(self.next))?;
        let len = self.left_len.min(self.usable_len - 4);
        let (Some(next), Some(part)) = (be32(&page, 0), page.get(4..4 + len)) else {
            return Err(Error::Malformed(self.next));
        };
        out.extend_from_slice(part);
        (self.next, self.left_len) = (next, self.left_len - len);
        Ok(())
    }
}

/// Reads a variable-length integer, and moves `offset` past it (section 1.6).
pub(crate) fn varint(bytes: &[u8], offset: &mut usize) -> Option<u64> {
    let mut value = 0;
    for byte_no in 1..=9 {
        let byte = u64::from(*bytes.get(*offset)?);
        *offset += 1;
        if byte_no == 9 {
            return Some(value << 8 | byte);
        }
        value = value << 7 | byte & 0x7f;
        if byte < 0x80 {
            break;
        }
    }
    Some(value)
}

fn be16(bytes: &[u8], offset: usize) -> Option<usize> {
    Some(u16::from_be_bytes(*bytes.get(offset..)?.first_chunk()?).into())
}

fn be32(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_be_bytes(*bytes.get(offset..)?.first_chunk()?))
}
