//! The payloads with fixed headers: records, pages and page checksums.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use litefs_ltx::{PageSize, Pgno, Txid};

use super::{MAX_RECORD_LEN, Message, PageBatch, RecordStart, checksum_in, page_size_in, pgno_in};
use crate::frame::{Frame, Kind, MAX_FRAME_LEN, WireBuf};
use litefs_ranges::range::{RangeMeta, Wants};

/// Most page data in one `Pages` frame, uncompressed.
const MAX_PAGES_LEN: usize = MAX_FRAME_LEN / 2;
pub(super) const RECORD_HEAD_LEN: usize = 72;
const PART_HEAD_LEN: usize = 8;
const PAGES_HEAD_LEN: usize = 12;
const FLAG_LZ4: u8 = 1;
const FLAG_SYNC: u8 = 1;
const FLAG_HIDE: u8 = 2;

pub(super) fn record_flags(wants: Wants) -> u8 {
    let flag = |is_on, flag| if is_on { flag } else { 0 };
    flag(wants.sync, FLAG_SYNC) | flag(wants.hides_last, FLAG_HIDE)
}

pub(super) fn put_record_head(head: &mut BytesMut, record: &RecordStart) {
    let meta = &record.meta;
    head.put_u32_le(record.generation);
    head.put_u32_le(meta.page_size);
    head.put_u64_le(record.sender_epoch);
    head.put_u64_le(meta.epoch);
    head.put_u64_le(meta.min_txid.0);
    head.put_u64_le(meta.max_txid.0);
    head.put_u64_le(meta.pre.get());
    head.put_u64_le(meta.post.get());
    head.put_i64_le(meta.timestamp_ms);
    head.put_u32_le(meta.commit);
    head.put_u32_le(record.ltx_len);
    debug_assert_eq!(head.len(), RECORD_HEAD_LEN);
}

pub(super) fn decode_bulk(frame: Frame) -> Result<Message, String> {
    let mut b = frame.payload;
    match frame.kind {
        Kind::Record => {
            let mut head = take(&mut b, RECORD_HEAD_LEN)?;
            let generation = head.get_u32_le();
            let page_size = page_size_in(head.get_u32_le())?.get();
            let sender_epoch = head.get_u64_le();
            let meta = RangeMeta {
                page_size,
                epoch: head.get_u64_le(),
                min_txid: Txid(head.get_u64_le()),
                max_txid: Txid(head.get_u64_le()),
                pre: checksum_in(head.get_u64_le())?,
                post: checksum_in(head.get_u64_le())?,
                timestamp_ms: head.get_i64_le(),
                commit: head.get_u32_le(),
            };
            let ltx_len = head.get_u32_le();
            if meta.min_txid == Txid::ZERO || meta.min_txid > meta.max_txid {
                return Err(format!("range {}-{}", meta.min_txid, meta.max_txid));
            }
            if ltx_len > MAX_RECORD_LEN || b.len() > ltx_len as usize {
                return Err(format!(
                    "record of {ltx_len} bytes with {} in its first part, at most {MAX_RECORD_LEN}",
                    b.len()
                ));
            }
            Ok(Message::Record(RecordStart {
                generation,
                sender_epoch,
                wants: Wants {
                    sync: frame.flags & FLAG_SYNC != 0,
                    hides_last: frame.flags & FLAG_HIDE != 0,
                },
                meta,
                ltx_len,
                bytes: b,
            }))
        }
        Kind::RecordPart => {
            let mut head = take(&mut b, PART_HEAD_LEN)?;
            Ok(Message::RecordPart {
                generation: head.get_u32_le(),
                offset: head.get_u32_le(),
                bytes: b,
            })
        }
        Kind::Pages => decode_pages(frame.flags, b).map(Message::Pages),
        Kind::PackedPages => {
            let mut head = take(&mut b.clone(), PAGES_HEAD_LEN)?;
            let (generation, _count) = (head.get_u32_le(), head.get_u32_le());
            Ok(Message::PackedPages(PackedPages {
                generation,
                page_size: page_size_in(head.get_u32_le())?,
                payload: b,
            }))
        }
        _ => {
            if !b.len().is_multiple_of(8) {
                return Err(format!("{} bytes are not whole checksums", b.len()));
            }
            let sums = b.as_chunks().0.iter().copied().map(u64::from_le_bytes);
            Ok(Message::Checksums(sums.collect()))
        }
    }
}

/// Encodes pages as the payload of a `Pages` frame, compressed if that is worth it; returns the
/// flags.
pub(super) fn put_pages(head: &mut BytesMut, batch: &PageBatch, try_lz4: bool) -> u8 {
    let page_len = batch.page_size.len();
    let data_len = batch.pages.len() * page_len;
    assert!(data_len <= MAX_PAGES_LEN, "{data_len} bytes of pages");
    let head_len = PAGES_HEAD_LEN + 4 * batch.pages.len();
    head.reserve(head_len + data_len);
    head.put_u32_le(batch.generation);
    head.put_u32_le(u32::try_from(batch.pages.len()).unwrap_or(u32::MAX));
    head.put_u32_le(batch.page_size.get());
    for (pgno, page) in &batch.pages {
        assert_eq!(page.len(), page_len, "page {pgno}");
        head.put_u32_le(pgno.get());
    }
    for (_, page) in &batch.pages {
        head.extend_from_slice(page);
    }
    if !try_lz4 {
        return 0;
    }
    let packed = lz4_flex::block::compress(&head[head_len..]);
    if packed.len() > data_len - data_len / 8 {
        return 0;
    }
    head.truncate(head_len);
    head.extend_from_slice(&packed);
    FLAG_LZ4
}

fn decode_pages(flags: u8, mut b: Bytes) -> Result<PageBatch, String> {
    let mut head = take(&mut b, PAGES_HEAD_LEN)?;
    let generation = head.get_u32_le();
    let count = head.get_u32_le() as usize;
    let page_size = page_size_in(head.get_u32_le())?;
    let data_len = count.saturating_mul(page_size.len());
    if count == 0 || data_len > MAX_PAGES_LEN {
        return Err(format!("{count} pages of {page_size} bytes"));
    }
    let mut numbers = take(&mut b, 4 * count)?;
    let data = if flags & FLAG_LZ4 != 0 {
        let mut plain = vec![0; data_len];
        let got = lz4_flex::block::decompress_into(&b, &mut plain).map_err(|e| e.to_string())?;
        plain.truncate(got);
        Bytes::from(plain)
    } else {
        b
    };
    if data.len() != data_len {
        return Err(format!(
            "{} bytes of pages, expected {data_len}",
            data.len()
        ));
    }
    let mut pages: Vec<(Pgno, Bytes)> = Vec::with_capacity(count);
    for i in 0..count {
        let pgno = pgno_in(numbers.get_u32_le())?;
        if let Some((before, _)) = pages.last().filter(|(before, _)| *before >= pgno) {
            return Err(format!("page {pgno} after page {before}"));
        }
        let at = i * page_size.len();
        pages.push((pgno, data.slice(at..at + page_size.len())));
    }
    Ok(PageBatch {
        generation,
        page_size,
        pages,
    })
}

/// Pages of a snapshot that stay compressed in the replica's queue. They take only their compressed
/// bytes of the window.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PackedPages {
    /// See [`Message::Nak`].
    pub generation: u32,
    /// Bytes per page.
    pub page_size: PageSize,
    /// The payload of a compressed `Pages` frame.
    pub(super) payload: Bytes,
}

impl PackedPages {
    /// Decompresses the pages.
    ///
    /// # Errors
    /// Says what is wrong with the payload.
    pub fn unpack(&self) -> Result<PageBatch, String> {
        decode_pages(FLAG_LZ4, self.payload.clone())
    }
}

/// Encodes pages, trying LZ4 as long as it pays: after a batch that did not shrink, the next few
/// are sent as they are.
#[derive(Debug, Default)]
pub struct PagePacker {
    skip: u8,
}

impl PagePacker {
    /// Appends the pages as one frame; returns the length of its payload.
    pub fn encode(&mut self, stream: u16, batch: &PageBatch, out: &mut WireBuf) -> usize {
        let (flags, payload) = self.payload(batch);
        out.put(Kind::Pages, flags, stream, &[], &payload);
        payload.len()
    }

    /// Returns the pages as `PackedPages` if they shrink, and otherwise as `Pages`.
    pub fn pack(&mut self, batch: PageBatch) -> Message {
        match self.payload(&batch) {
            (FLAG_LZ4, payload) => Message::PackedPages(PackedPages {
                generation: batch.generation,
                page_size: batch.page_size,
                payload,
            }),
            _ => Message::Pages(batch),
        }
    }

    fn payload(&mut self, batch: &PageBatch) -> (u8, Bytes) {
        let mut payload = BytesMut::new();
        let flags = put_pages(&mut payload, batch, self.skip == 0);
        self.skip = match (self.skip, flags) {
            (0, 0) => 15,
            (n, _) => n.saturating_sub(1),
        };
        (flags, payload.freeze())
    }
}

fn take(b: &mut Bytes, len: usize) -> Result<Bytes, String> {
    if b.len() < len {
        return Err(format!("{} bytes, at least {len} expected", b.len()));
    }
    Ok(b.split_to(len))
}
