//! The file with the single records that one upload joins. It makes each position restorable.
//!
//! The file is one LZ4 frame. In it each record is its time in 8 bytes, its length in 4, and its
//! LTX file as the log has it. The numbers are big-endian.

use std::io::{self, Read, Write};

use bytes::{Buf, Bytes};
use litefs_txlog::{Record, RecordMeta};
use lz4_flex::frame::{BlockMode, BlockSize, FrameDecoder, FrameEncoder, FrameInfo};

use crate::Error;

/// The writer puts at most 8 MiB of records into one upload, unless there is only one.
pub(crate) const MAX_LEN: u64 = 32 << 20;

pub(crate) fn encode(records: &[Record]) -> io::Result<Bytes> {
    // Commits that follow each other write nearly the same pages. Linked blocks find them.
    let info = (FrameInfo::new().block_size(BlockSize::Max256KB)).block_mode(BlockMode::Linked);
    let mut frame = FrameEncoder::with_frame_info(info.content_checksum(true), Vec::new());
    for record in records {
        let len = u32::try_from(record.ltx.len()).map_err(io::Error::other)?;
        frame.write_all(&record.meta.timestamp_ms.to_be_bytes())?;
        frame.write_all(&len.to_be_bytes())?;
        frame.write_all(&record.ltx)?;
    }
    Ok(frame.finish()?.into())
}

pub(crate) fn decode(key: &str, stored: &[u8]) -> Result<Vec<Record>, Error> {
    let mut bytes = Vec::new();
    let read = FrameDecoder::new(stored)
        .take(MAX_LEN)
        .read_to_end(&mut bytes);
    read.map_err(|error| Error::damaged(key, error))?;
    let (mut rest, mut records) = (Bytes::from(bytes), Vec::new());
    while !rest.is_empty() {
        let timestamp_ms = rest
            .try_get_i64()
            .map_err(|_| Error::damaged(key, "it is cut short"))?;
        let len = rest.try_get_u32().ok().map(|len| len as usize);
        let len = len.filter(|len| *len <= rest.len());
        let ltx = rest.split_to(len.ok_or_else(|| Error::damaged(key, "it is cut short"))?);
        let meta = litefs_txlog::ltx_meta(&ltx).map_err(|error| Error::damaged(key, error))?;
        let meta = RecordMeta {
            timestamp_ms,
            ..meta
        };
        records.push(Record { meta, ltx });
    }
    Ok(records)
}
