//! A packed range gives exactly its pages, or an error.

use std::collections::BTreeMap;

use litefs_ltx::{Checksum, Decoder, Encoder, Pgno, Txid};
use proptest::prelude::*;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::format::{UnpackError, header_of, pack, unpack};
use crate::range::RangeMeta;

type Pages = BTreeMap<u32, Vec<u8>>;

pub(super) fn meta(txid: u64, page_size: u32) -> RangeMeta {
    RangeMeta {
        epoch: 3,
        min_txid: Txid(txid),
        max_txid: Txid(txid),
        pre: Checksum::new(0x11),
        post: Checksum::new(0x22),
        timestamp_ms: 1_700_000_000_000,
        commit: 100,
        page_size,
    }
}

fn ltx_of(meta: &RangeMeta, pages: &Pages) -> Vec<u8> {
    let mut encoder = Encoder::new(header_of(meta, 7).unwrap(), Vec::new()).unwrap();
    for (pgno, page) in pages {
        encoder.page(Pgno::new(*pgno).unwrap(), page).unwrap();
    }
    encoder.finish(Some(meta.post)).unwrap()
}

fn reader(old: &Pages) -> impl FnMut(Pgno, &mut [u8]) -> bool {
    |pgno, page| {
        let found = old.get(&pgno.get());
        found.map(|old| page.copy_from_slice(old)).is_some()
    }
}

fn packed_on(meta: &RangeMeta, old: &Pages, new: &Pages) -> Vec<u8> {
    pack(meta, &ltx_of(meta, new), &mut reader(old)).unwrap()
}

fn unpacked_on(meta: &RangeMeta, old: &Pages, packed: &[u8]) -> Result<Pages, UnpackError> {
    let ltx = unpack(meta, packed, &mut reader(old), &mut |_, _| {})?;
    let mut decoder = Decoder::new(&ltx).unwrap();
    let (mut pages, mut page) = (Pages::new(), vec![0; meta.page_size as usize]);
    while let Some(pgno) = decoder.next_page(&mut page).unwrap() {
        pages.insert(pgno.get(), page.clone());
    }
    decoder.finish().unwrap();
    Ok(pages)
}

fn noise(seed: u64, len: u32) -> Vec<u8> {
    let mut page = vec![0; len as usize];
    StdRng::seed_from_u64(seed).fill_bytes(&mut page);
    page
}

/// The range of the golden sample: page 2 changes in a byte, and page 5 is new.
fn sample() -> (RangeMeta, Pages, Pages) {
    let old: Vec<u8> = (0..=255).chain((0..=255).rev()).collect();
    let mut new = old.clone();
    new[300] = 0;
    let new = [(2, new), (5, vec![5; 512])].into();
    (meta(9, 512), [(2, old)].into(), new)
}

/// litefs/testdata/stream/README.md tells how the file was made.
#[test]
fn the_golden_sample_unpacks() {
    let (meta, old, new) = sample();
    let path = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../testdata/stream/packed-v1.bin"
    );
    if std::env::var_os("LITEFS_BLESS").is_some() {
        std::fs::write(path, packed_on(&meta, &old, &new)).unwrap();
    }
    let golden = std::fs::read(path).unwrap();
    assert_eq!(unpacked_on(&meta, &old, &golden).unwrap(), new);
}

#[test]
fn no_truncation_and_no_flipped_bit_gives_other_pages() {
    let (meta, old, new) = sample();
    let packed = packed_on(&meta, &old, &new);
    for len in 0..packed.len() {
        assert!(unpacked_on(&meta, &old, &packed[..len]).is_err(), "{len}");
    }
    for bit in 0..packed.len() * 8 {
        let mut damaged = packed.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        let pages = unpacked_on(&meta, &old, &damaged).ok();
        assert!(pages.is_none_or(|pages| pages == new), "bit {bit}");
    }
}

#[test]
fn a_delta_on_other_old_pages_is_refused() {
    let (meta, mut old, new) = sample();
    let packed = packed_on(&meta, &old, &new);
    old.get_mut(&2).unwrap()[100] ^= 1;
    let refused = unpacked_on(&meta, &old, &packed);
    assert!(matches!(refused, Err(UnpackError::Crc)), "{refused:?}");
    let refused = unpacked_on(&meta, &Pages::new(), &packed);
    assert!(matches!(refused, Err(UnpackError::NoOldPage(_))));
}

#[test]
fn a_changed_byte_costs_a_small_part_of_a_page_of_any_size() {
    for page_size in (9..=16).map(|bits| 1 << bits) {
        let old: Pages = [(3, noise(1, page_size))].into();
        let mut new = old.clone();
        new.get_mut(&3).unwrap()[200] ^= 1;
        let len = packed_on(&meta(9, page_size), &old, &new).len();
        assert!(len < 60 + page_size as usize / 100, "{len} of {page_size}");
    }
}

#[test]
fn a_large_range_that_does_not_shrink_is_not_packed() {
    let meta = meta(9, 65536);
    let pages = (1..20).map(|n| (n, noise(n.into(), 65536))).collect();
    assert!(pack(&meta, &ltx_of(&meta, &pages), &mut |_, _| false).is_none());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn any_pages_survive_packing(
        size_bits in 9..=16_u32,
        changes in proptest::collection::btree_map(1..=100_u32, (0..4_u64, 0..4_u64, 0..512_usize), 0..14),
    ) {
        let page_size = 1 << size_bits;
        let (mut old, mut new) = (Pages::new(), Pages::new());
        for (pgno, (old_seed, new_seed, shift)) in changes {
            if old_seed > 0 {
                old.insert(pgno, noise(old_seed, page_size));
            }
            let mut page = noise(new_seed, page_size);
            page.rotate_left(shift);
            new.insert(pgno, page);
        }
        let meta = meta(9, page_size);
        let packed = packed_on(&meta, &old, &new);
        prop_assert_eq!(unpacked_on(&meta, &old, &packed).unwrap(), new);
    }
}
