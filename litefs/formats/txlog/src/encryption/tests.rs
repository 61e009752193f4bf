use data_encoding::HEXLOWER;

use super::stream::CHUNK_LEN;
use super::*;

const LINE: &str = "0123456789abcdef0123456789abcdef";

/// Node.js made these with OpenSSL's HKDF and AES-GCM, as docs/internals/formats/encryption.md describes.
#[test]
fn a_record_and_a_file_of_another_implementation_decrypt() {
    let lines = include_str!("../../testdata/encrypted-v1.hex").lines();
    let stored: Vec<_> = lines
        .map(|hex| HEXLOWER.decode(hex.as_bytes()).unwrap())
        .collect();
    let key = Key::of(LINE);
    assert_eq!(key.decrypt(b"context", &stored[0]).unwrap(), b"a page");
    assert_eq!(key.decrypt(b"another", &stored[0]), None);
    assert_eq!(key.decrypt_file(&stored[1]).unwrap(), b"a page");
}

#[test]
fn every_flipped_bit_and_every_truncation_is_damage_and_never_another_key() {
    let key = Key::of(LINE);
    let (record, file) = (
        key.encrypt(b"", b"page").unwrap(),
        key.encrypt_file(b"page").unwrap(),
    );
    for good in [record, file] {
        for bit in 0..good.len() * 8 {
            let mut flipped = good.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            for bad in [&flipped, &good[..bit / 8]] {
                assert!(key.decrypt(b"", bad).is_none() && key.decrypt_file(bad).is_err());
                assert!(file_key(bad).ok().flatten().is_none_or(|id| id == key.id()));
            }
        }
    }
}

#[test]
fn files_around_the_length_of_a_chunk_survive_a_round_trip() {
    let key = Key::of(LINE);
    for len in [0, 1, CHUNK_LEN - 1, CHUNK_LEN, CHUNK_LEN + 1, 3 * CHUNK_LEN] {
        let plain: Vec<u8> = (0..251).cycle().take(len).collect();
        let stored = key.encrypt_file(&plain).unwrap();
        assert_eq!(stored.len() as u64, encrypted_len(len as u64));
        assert!(key.decrypt_file(&stored).unwrap() == plain, "{len}");
    }
}

#[test]
fn chunks_cannot_be_moved_dropped_or_added() {
    let key = Key::of(LINE);
    let stored = key.encrypt_file(&vec![0; 2 * CHUNK_LEN]).unwrap();
    let chunks: Vec<&[u8]> = stored[HEADER_LEN..].chunks(CHUNK_LEN + TAG_LEN).collect();
    for order in [
        &[0, 1, 2][..],
        &[1, 0, 2],
        &[0, 1],
        &[0, 2],
        &[0, 1, 2, 2],
        &[],
    ] {
        let mut file = stored[..HEADER_LEN].to_vec();
        order.iter().for_each(|i| file.extend(chunks[*i]));
        assert_eq!(
            key.decrypt_file(&file).is_ok(),
            order == [0, 1, 2],
            "{order:?}"
        );
    }
}
