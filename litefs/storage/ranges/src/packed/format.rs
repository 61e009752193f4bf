//! The packed form of a range: its pages, compressed with their old versions as the dictionary.
//!
//! | length | field, little-endian |
//! |---|---|
//! | 4 | [`MAGIC`] |
//! | 8 | node id of the LTX header; the range's metadata has the other fields |
//! | 4 | CRC-32 of each page's number and bytes, in order |
//! | | groups, to the end |
//!
//! | length | field of a group |
//! |---|---|
//! | 1 | count of pages: at most 8, and at most 32 KiB of them unless it is one page |
//! | 1 | bit `i`: the old version of page `i` is in the dictionary |
//! | 4 × count | page numbers |
//! | 2 + n | for each 32 KiB of the pages: the length of an LZ4 block, and the block |
//!
//! Pages share a dictionary because SQLite moves cells between neighbours when it splits a page.

use bytes::{Buf, BufMut};
use litefs_ltx::{Decoder, Encoder, Header, LtxError, PageSize, Pgno};
use lz4_flex::block::{DecompressError, compress_with_dict, decompress_into_with_dict};

use crate::range::{RangeMeta, ltx_header, to_log};

/// The first bytes of a packed range, with the version of the format. LTX begins with `LTX1`.
const MAGIC: &[u8; 4] = b"LTP1";
const CRC_OFFSET: usize = 12;
const HEAD_LEN: usize = 16;
const MAX_GROUP_COUNT: usize = 8;
/// An LZ4 match reaches 65,535 bytes back (lz4_Block_format.md). A block and its dictionary must
/// fit into that together.
const BLOCK_LEN: usize = 32 << 10;
/// Above this many bytes, packing is given up if the pages do not shrink.
pub(super) const LARGE_LEN: usize = 1 << 20;

/// Reads the version that a page had before a range. Returns `false` if it is not at hand.
pub type ReadOld<'a> = dyn FnMut(Pgno, &mut [u8]) -> bool + 'a;

/// Why a packed range does not give its pages.
#[derive(Debug, thiserror::Error)]
pub enum UnpackError {
    /// The bytes are not of this format.
    #[error("packed range: {0}")]
    Malformed(&'static str),
    /// A block is not valid LZ4.
    #[error("packed range: {0}")]
    Block(#[from] DecompressError),
    /// The pages do not make an LTX file.
    #[error("packed range: {0}")]
    Ltx(#[from] LtxError),
    /// An old page is not at hand.
    #[error("packed range: page {0} is not here in the version that the range needs")]
    NoOldPage(Pgno),
    /// The pages are not the sender's.
    #[error("packed range: the pages differ from those that were packed")]
    Crc,
}

/// Returns whether the bytes of a range are packed, and not an LTX file.
#[must_use]
pub fn is_packed(bytes: &[u8]) -> bool {
    bytes.starts_with(MAGIC)
}

/// Packs an LTX file. Returns `None` if the file is not valid, if its header does not follow from
/// `meta`, or if it is large and its pages do not shrink.
#[must_use]
pub fn pack(meta: &RangeMeta, ltx: &[u8], read_old: &mut ReadOld<'_>) -> Option<Vec<u8>> {
    let mut decoder = Decoder::new(ltx).ok()?;
    let header = header_of(meta, decoder.header().node_id)?;
    if header != *decoder.header() {
        return None;
    }
    let mut out = MAGIC.to_vec();
    out.put_u64_le(header.node_id);
    out.resize(HEAD_LEN, 0);
    let (mut crc, mut raw_len) = (crc32fast::Hasher::new(), 0);
    let mut page = vec![0; header.page_size.len()];
    let (mut pgnos, mut new, mut old) = (Vec::new(), Vec::new(), Vec::new());
    loop {
        let mut old_bits = 0;
        while pgnos.len() < group_count(header.page_size)
            && let Some(pgno) = decoder.next_page(&mut page).ok()?
        {
            add_to(&mut crc, pgno, &page);
            new.extend_from_slice(&page);
            if read_old(pgno, &mut page) {
                old_bits |= 1 << pgnos.len();
                old.extend_from_slice(&page);
            }
            pgnos.push(pgno);
        }
        if pgnos.is_empty() {
            break;
        }
        out.put_u8(u8::try_from(pgnos.len()).ok()?);
        out.put_u8(old_bits);
        pgnos.drain(..).for_each(|pgno| out.put_u32_le(pgno.get()));
        for (plain, dictionary) in new.chunks(BLOCK_LEN).zip(dictionaries(&old)) {
            let block = compress_with_dict(plain, dictionary);
            out.put_u16_le(u16::try_from(block.len()).ok()?);
            out.extend_from_slice(&block);
        }
        raw_len += new.len();
        if out.len() > LARGE_LEN && !is_smaller(out.len(), raw_len) {
            return None;
        }
        new.clear();
        old.clear();
    }
    decoder.finish().ok()?;
    out[CRC_OFFSET..HEAD_LEN].copy_from_slice(&crc.finalize().to_le_bytes());
    Some(out)
}

/// Makes an LTX file of a packed range. `each` sees its pages, before they are verified.
///
/// # Errors
/// The bytes are damaged, or `read_old` has other pages than the sender had.
pub fn unpack(
    meta: &RangeMeta,
    packed: &[u8],
    read_old: &mut ReadOld<'_>,
    each: &mut dyn FnMut(Pgno, &[u8]),
) -> Result<Vec<u8>, UnpackError> {
    let header = header(meta, packed).ok_or(UnpackError::Malformed("its header is not valid"))?;
    let mut rest = &packed[CRC_OFFSET..];
    let want_crc = rest.get_u32_le();
    let page_size = header.page_size;
    let mut encoder = Encoder::new(header, Vec::new())?;
    let mut crc = crc32fast::Hasher::new();
    let (mut new, mut old) = (Vec::new(), Vec::new());
    while !rest.is_empty() {
        let mut head = take(&mut rest, 2)?;
        let (count, old_bits) = (usize::from(head.get_u8()), usize::from(head.get_u8()));
        if !(1..=group_count(page_size)).contains(&count) || old_bits >> count != 0 {
            return Err(UnpackError::Malformed("a group has a wrong count of pages"));
        }
        let numbers = take(&mut rest, 4 * count)?.as_chunks().0.iter();
        let pgnos: Option<Vec<Pgno>> = numbers.map(|n| Pgno::new(u32::from_le_bytes(*n))).collect();
        let pgnos = pgnos.ok_or(UnpackError::Malformed("page number 0"))?;
        old.clear();
        for (_, pgno) in (0..).zip(&pgnos).filter(|(i, _)| old_bits >> i & 1 == 1) {
            let offset = old.len();
            old.resize(offset + page_size.len(), 0);
            if !read_old(*pgno, &mut old[offset..]) {
                return Err(UnpackError::NoOldPage(*pgno));
            }
        }
        new.resize(count * page_size.len(), 0);
        for (plain, dictionary) in new.chunks_mut(BLOCK_LEN).zip(dictionaries(&old)) {
            let block_len = usize::from(take(&mut rest, 2)?.get_u16_le());
            let block = take(&mut rest, block_len)?;
            if decompress_into_with_dict(block, plain, dictionary)? != plain.len() {
                return Err(UnpackError::Malformed("a block is shorter than its pages"));
            }
        }
        for (pgno, page) in pgnos.into_iter().zip(new.chunks_exact(page_size.len())) {
            add_to(&mut crc, pgno, page);
            encoder.page(pgno, page)?;
            each(pgno, page);
        }
    }
    if crc.finalize() != want_crc {
        return Err(UnpackError::Crc);
    }
    Ok(encoder.finish(Some(meta.post))?)
}

/// Returns the LTX header of a packed range.
pub fn header(meta: &RangeMeta, packed: &[u8]) -> Option<Header> {
    let mut head = packed.get(..HEAD_LEN)?.strip_prefix(MAGIC)?;
    header_of(meta, head.get_u64_le())
}

/// Returns whether `len` saves enough of `plain_len` to be worth the work.
pub(super) fn is_smaller(len: usize, plain_len: usize) -> bool {
    len <= plain_len - plain_len / 8
}

/// Returns the LTX header that litefs gives a range.
pub(crate) fn header_of(meta: &RangeMeta, node_id: u64) -> Option<Header> {
    Some(ltx_header(&to_log(meta).ok()?, node_id))
}

fn group_count(page_size: PageSize) -> usize {
    (BLOCK_LEN / page_size.len()).clamp(1, MAX_GROUP_COUNT)
}

/// Returns the dictionary of each block of a group. Only a page of 64 KiB has two blocks.
fn dictionaries(old: &[u8]) -> impl Iterator<Item = &[u8]> {
    old.chunks(BLOCK_LEN).chain(std::iter::repeat(&[][..]))
}

fn add_to(crc: &mut crc32fast::Hasher, pgno: Pgno, page: &[u8]) {
    crc.update(&pgno.get().to_le_bytes());
    crc.update(page);
}

fn take<'a>(rest: &mut &'a [u8], len: usize) -> Result<&'a [u8], UnpackError> {
    (rest.split_off(..len)).ok_or(UnpackError::Malformed("it ends inside a group"))
}
