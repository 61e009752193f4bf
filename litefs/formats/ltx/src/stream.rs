//! Writes and reads files that are too large for memory.
//!
//! [`StreamWriter`] keeps about two bytes a page for the index. [`StreamReader`] keeps one page: it
//! checks the index only by the file checksum, and knows only the block form of a page.

use std::io::{self, ErrorKind, Read, Write};

use lz4_flex::block::get_maximum_output_size;

use super::encoder::{FileSums, Lz4, PageOrder};
use super::header::{HEADER_LEN, be_u32};
use super::index::{self, IndexEntry};
use super::page::{BLOCK_OFFSET, END_MARKER, PAGE_HEADER_LEN, Page, encode_page_header};
use super::trailer::{TRAILER_COVERED_LEN, TRAILER_LEN};
use super::{Checksum, Header, LtxError, Pgno, Trailer};

const BUFFER_LEN: usize = 16 << 10;

fn invalid(error: LtxError) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, error)
}

/// Writes a snapshot without checksums of the database. It has the same bytes as one of
/// [`Encoder`](super::Encoder).
#[derive(Debug)]
pub struct StreamWriter<W> {
    out: W,
    header: Header,
    order: PageOrder,
    sums: FileSums,
    lz4: Lz4,
    buffer: Vec<u8>,
    /// The stored length of each page, as varints. A snapshot's page numbers follow from the order.
    lens: Vec<u8>,
}

impl<W: Write> StreamWriter<W> {
    /// Writes the header.
    ///
    /// # Errors
    /// Those of `out`; `InvalidData` for a header that is invalid or not that of a snapshot.
    pub fn new(header: Header, mut out: W) -> io::Result<StreamWriter<W>> {
        header.validate().map_err(invalid)?;
        if !header.is_snapshot() {
            let (min, max) = (header.min_txid, header.max_txid);
            return Err(invalid(LtxError::TxidRange { min, max }));
        }
        let bytes = header.encode();
        out.write_all(&bytes)?;
        Ok(StreamWriter {
            out,
            order: PageOrder::new(&header),
            sums: FileSums::new(&header, &bytes),
            lz4: Lz4::new(header.page_size),
            header,
            buffer: Vec::new(),
            lens: Vec::new(),
        })
    }

    /// Adds the next page.
    ///
    /// # Errors
    /// Those of the output; `InvalidData` for a page that is out of place or of another length.
    pub fn page(&mut self, pgno: Pgno, data: &[u8]) -> io::Result<()> {
        let (have, want) = (data.len(), self.header.page_size);
        if have != want.len() {
            return Err(invalid(LtxError::PageLen { have, want }));
        }
        self.order.page(&self.header, pgno).map_err(invalid)?;
        self.buffer.clear();
        let block_len = self.lz4.compress(data, BLOCK_OFFSET, &mut self.buffer);
        let head = encode_page_header(pgno, block_len);
        self.buffer[..BLOCK_OFFSET].copy_from_slice(&head);
        self.sums.page(pgno, &head, data);
        index::encode_varint(self.buffer.len() as u64, &mut self.lens);
        self.out.write_all(&self.buffer)
    }

    /// Writes the index and the trailer.
    ///
    /// # Errors
    /// Those of the output; `InvalidData` if pages are missing.
    pub fn finish(mut self) -> io::Result<W> {
        self.order.finish(&self.header).map_err(invalid)?;
        let lock_pgno = self.header.page_size.lock_pgno();
        let pgnos = (1..=self.header.commit).filter_map(Pgno::new);
        let (mut lens, mut offset) = (&self.lens[..], HEADER_LEN as u64);
        let (mut tail, mut written_len) = (END_MARKER.to_vec(), 0);
        for pgno in pgnos.filter(|pgno| *pgno != lock_pgno) {
            let len = index::decode_varint(&mut lens).unwrap_or_else(|| unreachable!("{pgno}"));
            IndexEntry { pgno, offset, len }.encode(&mut tail);
            offset += len;
            if tail.len() >= BUFFER_LEN {
                self.sums.raw(&tail);
                self.out.write_all(&tail)?;
                written_len += tail.len();
                tail.clear();
            }
        }
        index::encode_varint(0, &mut tail);
        let index_len = (written_len + tail.len() - END_MARKER.len()) as u64;
        tail.extend_from_slice(&index_len.to_be_bytes());
        let mut trailer = Trailer {
            post_apply_checksum: None,
            file_checksum: Checksum::EMPTY,
        };
        trailer.validate(&self.header).map_err(invalid)?;
        self.sums.raw(&tail);
        self.sums.raw(&trailer.encode()[..TRAILER_COVERED_LEN]);
        trailer.file_checksum = self.sums.file();
        tail.extend_from_slice(&trailer.encode());
        self.out.write_all(&tail)?;
        Ok(self.out)
    }
}

/// Reads the pages of a file in order. They are only probably right until
/// [`finish`](StreamReader::finish) has checked the file.
#[derive(Debug)]
pub struct StreamReader<R> {
    input: R,
    header: Header,
    order: PageOrder,
    /// `None` if the reader has not seen the file from its start.
    sums: Option<FileSums>,
    stored: Vec<u8>,
    offset: u64,
}

impl<R: Read> StreamReader<R> {
    /// Reads the header.
    ///
    /// # Errors
    /// Those of `input`; `InvalidData` or `UnexpectedEof` for a file that is not sound.
    pub fn new(mut input: R) -> io::Result<StreamReader<R>> {
        let mut bytes = [0; HEADER_LEN];
        input.read_exact(&mut bytes)?;
        let header = Header::decode(&bytes).map_err(invalid)?;
        Ok(StreamReader {
            input,
            order: PageOrder::new(&header),
            sums: Some(FileSums::new(&header, &bytes)),
            header,
            stored: Vec::new(),
            offset: HEADER_LEN as u64,
        })
    }

    /// Continues a file after the page `last`. `input` begins at `offset`, which an earlier reader
    /// had reached there. The file checksum is not checked then.
    pub fn resume(header: Header, last: Pgno, offset: u64, input: R) -> StreamReader<R> {
        StreamReader {
            input,
            order: PageOrder::after(&header, last),
            sums: None,
            header,
            stored: Vec::new(),
            offset,
        }
    }

    /// Returns the header.
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Returns where in the file the next page begins.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Decompresses the next page into `page`, which is as long as a page. After `None`, call
    /// [`finish`](StreamReader::finish).
    ///
    /// # Errors
    /// As [`new`](StreamReader::new).
    pub fn next_page(&mut self, page: &mut [u8]) -> io::Result<Option<Pgno>> {
        let mut head = [0; BLOCK_OFFSET];
        self.input.read_exact(&mut head[..PAGE_HEADER_LEN])?;
        if head[..PAGE_HEADER_LEN] == END_MARKER {
            return Ok(None);
        }
        self.input.read_exact(&mut head[PAGE_HEADER_LEN..])?;
        let (size, block_len) = (self.header.page_size, be_u32(&head, PAGE_HEADER_LEN));
        let is_sound = |pgno: &Pgno| {
            head == encode_page_header(*pgno, block_len)
                && block_len as usize <= get_maximum_output_size(size.len())
        };
        let pgno = be_u32(&head, 0);
        let flags = u16::from_be_bytes([head[4], head[5]]);
        let pgno = (Pgno::new(pgno).filter(is_sound))
            .ok_or_else(|| invalid(LtxError::PageFlags { pgno, flags }))?;
        self.stored.resize(block_len as usize, 0);
        self.input.read_exact(&mut self.stored)?;
        let stored = Page::of_block(pgno, &self.stored);
        self.offset += stored.decompress(page, size).map_err(invalid)? as u64;
        self.order.page(&self.header, pgno).map_err(invalid)?;
        if let Some(sums) = &mut self.sums {
            sums.page(pgno, &head, page);
        }
        Ok(Some(pgno))
    }

    /// Reads the rest of the file, and checks the file checksum.
    ///
    /// # Errors
    /// As [`new`](StreamReader::new).
    pub fn finish(mut self) -> io::Result<()> {
        self.order.finish(&self.header).map_err(invalid)?;
        let mut tail = END_MARKER.to_vec();
        let mut add = |bytes: &[u8]| self.sums.iter_mut().for_each(|sums| sums.raw(bytes));
        while (self.input.by_ref().take(BUFFER_LEN as u64)).read_to_end(&mut tail)? > 0 {
            let known_len = tail.len().saturating_sub(TRAILER_LEN);
            add(&tail[..known_len]);
            tail.drain(..known_len);
        }
        let trailer = Trailer::decode(&tail, &self.header).map_err(invalid)?;
        add(&tail[..TRAILER_COVERED_LEN]);
        match (trailer.file_checksum, self.sums.map(|sums| sums.file())) {
            (stored, Some(computed)) if stored != computed => {
                Err(invalid(LtxError::FileChecksum { stored, computed }))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{Encoder, HeaderFlags, PageSize, Txid};

    fn header(commit: u32) -> Header {
        Header {
            flags: HeaderFlags::NO_CHECKSUM,
            page_size: PageSize::new(512).unwrap(),
            commit,
            min_txid: Txid(1),
            max_txid: Txid(9),
            timestamp_ms: 5,
            pre_apply_checksum: None,
            wal_offset: 0,
            wal_size: 0,
            wal_salt1: 0,
            wal_salt2: 0,
            node_id: 0,
        }
    }

    fn page(no: u32) -> (Pgno, Vec<u8>) {
        let bytes = (0..512).map(|i: u32| (i * i % (no % 300 + 1)).to_le_bytes()[0]);
        (Pgno::new(no).unwrap(), bytes.collect())
    }

    fn written(commit: u32) -> Vec<u8> {
        let mut writer = StreamWriter::new(header(commit), Vec::new()).unwrap();
        for (pgno, data) in (1..=commit).map(page) {
            writer.page(pgno, &data).unwrap();
        }
        writer.finish().unwrap()
    }

    fn rest(mut reader: StreamReader<&[u8]>) -> io::Result<Vec<(Pgno, Vec<u8>)>> {
        let (mut pages, mut data) = (Vec::new(), vec![0; reader.header().page_size.len()]);
        while let Some(pgno) = reader.next_page(&mut data)? {
            pages.push((pgno, data.clone()));
        }
        reader.finish().map(|()| pages)
    }

    #[test]
    fn a_streamed_snapshot_equals_one_from_memory_and_reads_back() {
        for commit in [0, 1, 7, 9000] {
            let mut encoder = Encoder::new(header(commit), Vec::new()).unwrap();
            let pages = Vec::from_iter((1..=commit).map(page));
            for (pgno, data) in &pages {
                encoder.page(*pgno, data).unwrap();
            }
            let bytes = written(commit);
            assert!(bytes == encoder.finish(None).unwrap(), "{commit}");
            assert!(StreamReader::new(&bytes[..]).and_then(rest).unwrap() == pages);
        }
    }

    #[test]
    fn a_reader_resumes_after_a_page() {
        let bytes = written(5);
        let mut reader = StreamReader::new(&bytes[..]).unwrap();
        let last = reader.next_page(&mut [0; 512]).unwrap().unwrap();
        let (offset, at) = (reader.offset(), usize::try_from(reader.offset()).unwrap());
        let resumed = StreamReader::resume(header(5), last, offset, &bytes[at..]);
        assert_eq!(rest(resumed).unwrap(), Vec::from_iter((2..=5).map(page)));
    }

    #[test]
    fn every_truncation_is_refused() {
        let bytes = written(3);
        for len in 0..bytes.len() {
            assert!(StreamReader::new(&bytes[..len]).and_then(rest).is_err());
        }
    }

    proptest! {
        #[test]
        fn a_changed_byte_never_gives_other_pages(at: prop::sample::Index, change in 1..=255_u8) {
            let mut bytes = written(4);
            *at.get_mut(&mut bytes) ^= change;
            if let Ok(pages) = StreamReader::new(&bytes[..]).and_then(rest) {
                prop_assert_eq!(pages, Vec::from_iter((1..=4).map(page)));
            }
        }
    }
}
