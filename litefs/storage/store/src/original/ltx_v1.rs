//! Reads LTX files of version 1, which LiteFS 0.5 writes.
//!
//! | part | length | content |
//! |---|---|---|
//! | header | 100 | as in version 3; flag bit 0 says that the page block is one LZ4 frame |
//! | page block | | for each page its number (4 bytes) and its data; then 4 zero bytes |
//! | trailer | 16 | checksum of the database afterwards; checksum of the file |
//!
//! The file's checksum is the CRC-64 of all bytes before it, with the page block uncompressed.
//! The tests check this layout against files that LiteFS 0.5.14 wrote.

use std::io::{self, BufReader, ErrorKind, Read, Seek, SeekFrom};

use crc_fast::{CrcAlgorithm, Digest};
use litefs_ltx::{Checksum, HEADER_LEN, Header, Pgno, Pos, TRAILER_LEN};

/// The last byte of the header's flags, and the bit in it that means LZ4.
const FLAGS_END_OFFSET: usize = 7;
const COMPRESSED: u8 = 1;

/// Passes each page to `on_page`, then returns the header and the position after the file.
///
/// # Errors
/// `InvalidData` or `UnexpectedEof` for a damaged file, of which `on_page` may have seen pages.
pub fn read(
    mut file: impl Read + Seek,
    mut on_page: impl FnMut(Pgno, &[u8]) -> io::Result<()>,
) -> io::Result<(Header, Pos)> {
    let mut digest = Digest::new(CrcAlgorithm::Crc64GoIso);
    let mut head = [0; HEADER_LEN];
    file.rewind()?;
    file.read_exact(&mut head)?;
    digest.update(&head);
    let is_compressed = head[FLAGS_END_OFFSET] & COMPRESSED != 0;
    head[FLAGS_END_OFFSET] &= !COMPRESSED;
    let header = Header::decode(&head).map_err(|error| damaged(&error.to_string()))?;

    let mut block: Box<dyn Read> = Box::new(BufReader::new(&mut file));
    if is_compressed {
        block = Box::new(lz4_flex::frame::FrameDecoder::new(block));
    }
    let mut page = vec![0; header.page_size.len()];
    loop {
        let number = read_array(&mut block)?;
        digest.update(&number);
        let Some(pgno) = Pgno::new(u32::from_be_bytes(number)) else {
            break;
        };
        block.read_exact(&mut page)?;
        digest.update(&page);
        on_page(pgno, &page)?;
    }
    drop(block);

    file.seek(SeekFrom::End(-(TRAILER_LEN as i64)))?;
    let (of_database, of_file) = (read_array(&mut file)?, read_array(&mut file)?);
    digest.update(&of_database);
    if Checksum::new(digest.finalize()).get() != u64::from_be_bytes(of_file) {
        return Err(damaged("the file's checksum is wrong"));
    }
    let pos = Pos {
        txid: header.max_txid,
        post_apply_checksum: Checksum::new(u64::from_be_bytes(of_database)),
    };
    Ok((header, pos))
}

fn read_array<const N: usize>(from: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    from.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn damaged(why: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, why)
}
