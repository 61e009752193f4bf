//! Marks and pieces, from one end to the other.

use bytes::Bytes;
use hyper::body::Frame;
use litefs_ltx::Txid;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::fuzz::decode;
use super::*;

fn mark(epoch: u64, names: &[&str]) -> Mark {
    let ends = names
        .iter()
        .map(|it| (it.parse().unwrap(), Txid(12)))
        .collect();
    Mark {
        epoch,
        snapshot_ms: 5,
        ends,
    }
}

/// Encodes data, or the end of a body.
fn piece(epoch: Option<u64>, data: Option<&[u8]>) -> Vec<u8> {
    let text = epoch
        .and_then(|it| mark(it, &["a.db"]).to_text())
        .unwrap_or_default();
    let mut encoder = Encoder::default();
    let first = encoder.put(
        &text,
        data.map(|it| Ok(Frame::data(Bytes::copy_from_slice(it)))),
    );
    let frames = [first].into_iter().chain(encoder.rest.map(|it| *it));
    frames
        .flat_map(|it| it.unwrap().into_data().unwrap())
        .collect()
}

#[test]
fn a_piece_has_its_golden_bytes_and_no_part_of_it_looks_complete() {
    let bytes = piece(Some(3), Some(b"hi"));
    assert_eq!(bytes, b"\x0d\0\x02\0\0\x003 5 a%2Edb:12hi");
    assert!((1..bytes.len()).all(|len| !decode(&bytes[..len], 4).1));
}

#[test]
fn a_mark_that_is_empty_or_large_has_no_text() {
    assert!(mark(1, &["a"; 8]).to_text().is_some());
    for names in [&[][..], &["a"; 9], &[&"-".repeat(400)]] {
        assert!(mark(1, names).to_text().is_none());
    }
}

#[test]
fn a_head_whose_mark_cannot_be_read_is_not_released() {
    let holder: Holder = Arc::new(|_| std::future::ready(true).boxed());
    for text in ["1 0 a:1", "", "1 0", "1 0 a", "1 0 ../a:1", "x 0 a:1"] {
        let mut response = Response::builder().header(MARK, text).body(()).unwrap();
        let confirming = receive(&mut response, Some(holder.clone())).unwrap();
        assert_eq!(confirming.now_or_never(), Some(text == "1 0 a:1"));
        assert!(response.headers().is_empty());
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(litefs_testkit::seeds::first().unwrap_or(1)),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn a_mark_with_any_name_survives_a_round_trip(epoch: u64, name in "[^/\\x00]{3,20}") {
        let mark = mark(epoch, &[&name, "a/b: %.db"]);
        prop_assert_eq!(Mark::parse(mark.to_text().unwrap().as_bytes()), Some(mark));
    }

    #[test]
    fn a_client_gets_exactly_the_bytes_before_the_first_lost_mark(
        chunks in prop::collection::vec((prop::option::of(0..6_u64), 0..2000_usize), 0..6),
        end in prop::option::of(0..2_u64),
        read_len in 1..60_usize,
    ) {
        let (mut body, mut expected, mut is_kept) = (Vec::new(), Vec::new(), true);
        for (epoch, len) in chunks {
            let data = Vec::from_iter((0..=255).cycle().take(len));
            body.extend(piece(epoch, Some(&data)));
            is_kept &= epoch != Some(0);
            expected.extend(data.iter().filter(|_| is_kept));
        }
        body.extend(piece(end, None));
        prop_assert_eq!(decode(&body, read_len), (expected, is_kept && end != Some(0)));
    }
}
