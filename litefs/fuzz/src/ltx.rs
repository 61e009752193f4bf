//! LTX files: ours, Litestream's, and those of LiteFS 0.5.

use std::io::{Cursor, Write};

use crc_fast::{CrcAlgorithm, Digest};
use litefs::store::read_ltx_v1;
use litefs_ltx::{
    Checksum, Decoder, Encoder, HEADER_LEN, Header, HeaderFlags, LtxError, PageSize, Pgno, Txid,
    page_checksum,
};

use crate::{MIB, Target, put};

/// An LZ4 frame may ask for two buffers of 8 MiB.
const LZ4_FRAME_BYTES: usize = 17 * MIB;

/// An accepted file has the same pages by its index, encoded again, and compacted.
pub const LTX: Target = Target {
    check,
    seeds,
    fixed_bytes: LZ4_FRAME_BYTES,
};

/// The reader holds one page at a time, and accepts a file exactly if its checksum is right.
pub const LTX_V1: Target = Target {
    check: check_v1,
    seeds: seeds_v1,
    fixed_bytes: LZ4_FRAME_BYTES,
};

fn header(txid: u64, pre_apply_checksum: Option<Checksum>) -> Header {
    Header {
        flags: HeaderFlags::TRACKED,
        page_size: PageSize::new(512).unwrap(),
        commit: 2,
        min_txid: Txid(txid),
        max_txid: Txid(txid),
        timestamp_ms: 1,
        pre_apply_checksum,
        wal_offset: 0,
        wal_size: 0,
        wal_salt1: 0,
        wal_salt2: 0,
        node_id: 7,
    }
}

/// Returns the first transactions of a database of two pages.
pub(crate) fn history(count: u8) -> Vec<Vec<u8>> {
    let mut before = None;
    let transaction = |txid: u8| {
        let mut encoder = Encoder::new(header(txid.into(), before), Vec::new()).unwrap();
        let mut sum = Checksum::EMPTY;
        for pgno in (1..=2).filter_map(Pgno::new) {
            encoder.page(pgno, &[txid; 512]).unwrap();
            sum = sum ^ page_checksum(pgno, &[txid; 512]);
        }
        before = Some(sum);
        encoder.finish(before).unwrap()
    };
    (1..=count).map(transaction).collect()
}

fn seeds() -> Vec<Vec<u8>> {
    let framed = include_bytes!(
        "../../formats/ltx/testdata/litestream-0.5.5/0000000000000003-0000000000000003.ltx"
    );
    let blocks = include_bytes!(
        "../../formats/ltx/testdata/litestream-0.5.17/0000000000000001-0000000000000001.ltx"
    );
    [history(2), vec![framed.to_vec(), blocks.to_vec()]].concat()
}

fn repaired(input: &[u8]) -> Option<Vec<u8>> {
    let mut file = input.to_vec();
    loop {
        let (from_end, sum) = match litefs_ltx::verify(&file) {
            Err(LtxError::FileChecksum { computed, .. }) => (8, computed),
            Err(LtxError::DatabaseChecksum { computed, .. }) => (16, computed),
            result => return result.ok().map(|_| file),
        };
        put(&mut file, input.len() - from_end, &sum.get().to_be_bytes());
    }
}

fn page_sums(file: &[u8]) -> Vec<Checksum> {
    let decoder = Decoder::new(file).unwrap();
    let mut page = vec![0; decoder.header().page_size.len()];
    let sum = |entry: &litefs_ltx::IndexEntry| {
        decoder.page_at(*entry, &mut page).unwrap();
        page_checksum(entry.pgno, &page)
    };
    decoder.index().unwrap().entries().iter().map(sum).collect()
}

fn check(input: &[u8]) -> Option<()> {
    let unverified = Decoder::new(input).ok()?;
    let mut page = vec![0; unverified.header().page_size.len()];
    let _ = (
        unverified.index(),
        unverified.find(Pgno::new(2)?, &mut page),
    );

    let file = repaired(input)?;
    let mut decoder = Decoder::new(&file).unwrap();
    let mut encoder = Encoder::new(decoder.header().clone(), Vec::new()).unwrap();
    while let Some(pgno) = decoder.next_page(&mut page).unwrap() {
        encoder.page(pgno, &page).unwrap();
    }
    let again = encoder
        .finish(decoder.trailer().post_apply_checksum)
        .unwrap();
    assert_eq!(
        &litefs_ltx::verify(&again).unwrap().header,
        decoder.header()
    );
    let sums = page_sums(&file);
    assert_eq!(page_sums(&again), sums);
    assert_eq!(page_sums(&litefs_ltx::compact(&[&file]).unwrap()), sums);
    let others = history(2);
    for pair in [[&others[0][..], &file], [&file, &others[1]]] {
        if let Ok(merged) = litefs_ltx::compact(&pair) {
            litefs_ltx::verify(&merged).unwrap();
        }
    }
    Some(())
}

/// Returns a compressed file of version 1 that repeats one page.
pub(crate) fn compressed_v1(page_count: usize) -> Vec<u8> {
    let mut head = header(1, None).encode();
    head[7] |= 1;
    let mut frame = lz4_flex::frame::FrameEncoder::new(head.to_vec());
    for _ in 0..page_count {
        frame.write_all(&[1; 4 + 512]).unwrap();
    }
    frame.write_all(&[0; 4]).unwrap();
    [frame.finish().unwrap(), vec![0x80; 16]].concat()
}

fn seeds_v1() -> Vec<Vec<u8>> {
    let plain = [
        &header(1, None).encode()[..],
        &[1; 4 + 512],
        &[0; 4],
        &[0x80; 16],
    ];
    vec![plain.concat(), compressed_v1(3)]
}

fn check_v1(input: &[u8]) -> Option<()> {
    let mut digest = Digest::new(CrcAlgorithm::Crc64GoIso);
    digest.update(input.get(..HEADER_LEN)?);
    let first = read_ltx_v1(Cursor::new(input), |pgno, page| {
        digest.update(&pgno.get().to_be_bytes());
        digest.update(page);
        Ok(())
    });
    let (covered, stored) = input.split_last_chunk::<8>()?;
    digest.update(&[0; 4]);
    digest.update(covered.last_chunk::<8>()?);
    let sum = Checksum::new(digest.finalize()).get().to_be_bytes();
    assert!(first.is_err() || *stored == sum);
    let (header, pos) = read_ltx_v1(Cursor::new([covered, &sum].concat()), |_, _| Ok(())).ok()?;
    assert_eq!(pos.txid, header.max_txid);
    assert_eq!(Header::decode(&header.encode()).unwrap(), header);
    Some(())
}
