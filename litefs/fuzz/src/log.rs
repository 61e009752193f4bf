//! Segments of the log, and encrypted records and files.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use litefs::base::disk::RealDisk;
use litefs::db::log::{self, Log, LogOptions, Older, Opened, Record, ltx_meta};
use litefs::encryption::{self, Key, Keys};
use litefs::store::rekey::Plan;

use crate::{MIB, Target, be32, put, tempdir};

/// Recovery leaves a log that can be read, and it finds the same records after a change of key.
pub const SEGMENT: Target = Target {
    check: check_segment,
    seeds: segments,
    fixed_bytes: 2 * MIB,
};

/// Only what was encrypted decrypts, and any bytes survive a round trip.
pub const ENCRYPTED: Target = Target {
    check: check_encrypted,
    seeds: ciphertexts,
    fixed_bytes: MIB,
};

const SEGMENT_NAME: &str = "log/0000000000000002.seg";
const PLAINTEXT: &[u8] = b"the only text that the fuzzer has in encrypted form";

fn key() -> Key {
    Key::of("fuzz")
}

fn open(dir: &Path, key: Option<Key>) -> Result<(Log, Opened), log::Error> {
    Log::open(
        Arc::new(RealDisk),
        dir,
        LogOptions {
            key,
            ..LogOptions::new(ltx_meta)
        },
    )
}

fn segments() -> Vec<Vec<u8>> {
    let segment = |key| {
        let (dir, files) = (tempdir(), crate::ltx::history(3));
        let (log, _) = open(dir.path(), key).unwrap();
        log.restart(&ltx_meta(&files[0]).unwrap(), Older::Remove)
            .unwrap();
        for file in &files[1..] {
            log.append(&ltx_meta(file).unwrap(), file).unwrap();
        }
        fs::read(dir.path().join(SEGMENT_NAME)).unwrap()
    };
    vec![segment(None), segment(Some(key()))]
}

/// Segments and encrypted files have their first CRC at the same place.
fn repair_header(file: &mut [u8]) -> Option<()> {
    let crc = crc32fast::hash(file.get(..44)?);
    put(file, 44, &crc.to_be_bytes())
}

/// A CRC of zero stays wrong, so that the fuzzer can make damage too.
fn repair_segment(file: &mut [u8]) -> Option<()> {
    repair_header(file)?;
    let mut offset = 48;
    while be32(file, offset + 4)? != 0 {
        let end = offset + 8 + be32(file, offset)? as usize;
        let crc = crc32fast::hash(file.get(offset + 8..end)?);
        put(file, offset + 4, &crc.to_be_bytes())?;
        offset = end;
    }
    Some(())
}

fn records(log: &Log) -> Option<Vec<Record>> {
    log.newest_first().collect::<Result<_, _>>().ok()
}

fn check_segment(input: &[u8]) -> Option<()> {
    let mut file = input.to_vec();
    repair_segment(&mut file);
    let key = log::segment_key(&file).ok().flatten().map(|_| key());
    let root = tempdir();
    let (dir, metas) = (root.path().join("db"), root.path().join("dbs"));
    let twin = metas.join("0000000000000001");
    for dir in [&dir, &twin] {
        fs::create_dir_all(dir.join("log")).unwrap();
        fs::write(dir.join(SEGMENT_NAME), &file).unwrap();
    }
    let _ = log::read_apart(&dir.join(SEGMENT_NAME), key, |_| true);
    let (log, opened) = match open(&dir, key) {
        Err(log::Error::OtherKey { .. }) => return None,
        result => result.unwrap(),
    };
    let (_, again) = open(&dir, key).unwrap();
    assert_eq!((again.end, again.findings), (opened.end, Vec::new()));
    let found = records(&log);
    assert!(found.is_some() || key.is_some(), "recovery left damage");
    let found = found.filter(|found| !found.is_empty())?;
    for pair in found.windows(2) {
        assert_eq!(pair[0].meta.pre_apply_pos(), pair[1].meta.pos());
    }

    let keys = Keys {
        current: Some(Key::of("next")),
        former: Vec::from_iter(key),
    };
    Plan::inspect(&metas, &keys)
        .unwrap()
        .run(&RealDisk)
        .unwrap();
    assert_eq!(records(&open(&twin, keys.current).unwrap().0), Some(found));
    Some(())
}

fn ciphertexts() -> Vec<Vec<u8>> {
    vec![
        key().encrypt(b"", PLAINTEXT).unwrap(),
        key().encrypt_file(PLAINTEXT).unwrap(),
    ]
}

fn check_encrypted(input: &[u8]) -> Option<()> {
    let key = key();
    let record = key.encrypt(b"context", input).unwrap();
    assert_eq!(key.decrypt(b"context", &record).unwrap(), input);
    let stored = key.encrypt_file(input).unwrap();
    assert_eq!(
        stored.len() as u64,
        encryption::encrypted_len(input.len() as u64)
    );
    assert_eq!(key.decrypt_file(&stored).unwrap(), input);

    let _ = encryption::file_key(input);
    let mut file = input.to_vec();
    repair_header(&mut file);
    assert_eq!(
        key.decrypt(b"", input).or(key.decrypt_file(&file).ok())?,
        PLAINTEXT
    );
    Some(())
}
