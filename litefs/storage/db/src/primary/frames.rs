//! Reads a WAL as it will be after a write that a program is about to make.

use std::fs::File;
use std::io;
use std::ops::Range;

use litefs_sqlite_format::wal::{
    WAL_FRAME_HEADER_LEN as FRAME_HEADER_LEN, WAL_HEADER_LEN, WalChecksum, WalFrameHeader,
    WalHeader, frame_offset,
};

use crate::files::view::is_unsigned;
use litefs_base::files::read_full;

/// The checksum of a frame that has none.
pub(super) const UNSIGNED: WalChecksum = WalChecksum(0, 0);

/// The frames of a WAL, overlaid by a write that a program is about to make.
pub(super) struct Frames<'a> {
    pub(super) wal: &'a File,
    /// The offset and the bytes of that write.
    pub(super) coming: (u64, &'a [u8]),
}

impl<'a> Frames<'a> {
    /// Returns the frames as the file has them.
    pub(super) const fn in_file(wal: &'a File) -> Frames<'a> {
        let coming = (0, [].as_slice());
        Frames { wal, coming }
    }

    /// Returns the offsets of the write.
    pub(super) const fn range(&self) -> Range<u64> {
        let (offset, data) = self.coming;
        offset..offset + data.len() as u64
    }

    /// Reads the WAL as it will be after the write.
    pub(super) fn read(&self, buf: &mut [u8], at: u64) -> io::Result<usize> {
        let (offset, data) = self.coming;
        let buf_end = at + buf.len() as u64;
        let begin = offset.max(at);
        let end = self.range().end.min(buf_end);
        // The file is not read where the write covers the end of the buffer.
        let wanted = match begin < end && end == buf_end {
            true => within(begin - at),
            false => buf.len(),
        };
        let there = read_full(self.wal, &mut buf[..wanted], at)?;
        buf[there..].fill(0);
        if begin >= end {
            // A write behind the end of the file leaves zeros before it.
            let is_behind = !data.is_empty() && offset >= buf_end;
            return Ok(if is_behind { buf.len() } else { there });
        }
        let (into, until) = (within(begin - at), within(end - at));
        buf[into..until].copy_from_slice(&data[within(begin - offset)..within(end - offset)]);
        Ok(there.max(until))
    }

    /// Reads the header of a frame. Returns `None` if there is none.
    pub(super) fn head(&self, wal: &WalHeader, no: u32) -> io::Result<Option<WalFrameHeader>> {
        let mut head = [0; FRAME_HEADER_LEN];
        self.read(&mut head, frame_offset(wal.page_size, no))?;
        Ok(WalFrameHeader::decode(&head))
    }

    /// Returns the running checksum after a frame, or after the WAL's header for frame 0. Returns
    /// `None` if the frame has none: only programs know it then.
    pub(super) fn checksum_after(
        &self,
        wal: &WalHeader,
        frame_no: u32,
    ) -> io::Result<Option<WalChecksum>> {
        if frame_no == 0 {
            return Ok(Some(wal.checksum()));
        }
        let head = self.head(wal, frame_no)?.filter(|head| !is_unsigned(head));
        Ok(head.map(|head| head.checksum))
    }

    /// Returns the bytes that the write puts into the WAL's header, if they change it.
    pub(super) fn new_header_bytes(&self) -> io::Result<Option<&'a [u8]>> {
        let (offset, data) = self.coming;
        let room = WAL_HEADER_LEN.saturating_sub(within(offset));
        let new = &data[..room.min(data.len())];
        let mut there = [0; WAL_HEADER_LEN];
        let len = read_full(self.wal, &mut there[..new.len()], offset)?;
        Ok((there[..len] != *new).then_some(new))
    }
}

/// A distance within a buffer.
pub(super) fn within(distance: u64) -> usize {
    usize::try_from(distance).unwrap_or(usize::MAX)
}
