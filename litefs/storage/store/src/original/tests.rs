//! Tests with the data of a real LiteFS 0.5.14. The archive's README says how it was made.

use std::fs::{self, File};
use std::io::{Cursor, Read};
use std::os::unix::fs::FileExt;

use proptest::prelude::*;
use proptest::test_runner::{RngAlgorithm, TestRng, TestRunner};

use super::*;
use litefs_testkit::litefs_0_5_data;

const ITEMS: &str = "SELECT count(*) FROM items";

fn count(dir: &Path, query: &str) -> Result<i64, Error> {
    let copy = tempfile::NamedTempFile::new().unwrap();
    recover(dir, copy.as_file())?;
    let db = rusqlite::Connection::open(copy.path()).unwrap();
    Ok(db.query_row(query, [], |row| row.get(0)).unwrap())
}

fn last_ltx(dir: &Path) -> PathBuf {
    recovery::last_ltx(dir).unwrap().unwrap().1
}

fn overwrite(path: &Path, offset: u64, bytes: &[u8]) {
    let file = File::options().write(true).open(path).unwrap();
    file.write_all_at(bytes, offset).unwrap();
}

fn pages_of(ltx: &[u8]) -> io::Result<(Pos, Vec<u8>)> {
    let mut pages = Vec::new();
    let (_, pos) = ltx_v1::read(Cursor::new(ltx), |pgno, page| {
        pages.extend(pgno.get().to_be_bytes().iter().chain(page));
        Ok(())
    })?;
    Ok((pos, pages))
}

#[test]
fn a_wal_transaction_without_its_ltx_file_was_not_committed() {
    let data = litefs_0_5_data();
    let dir = data.path().join("primary/dbs/cart.db");
    assert_eq!(count(&dir, ITEMS).unwrap(), 100);
    fs::remove_file(last_ltx(&dir)).unwrap();
    assert_eq!(count(&dir, ITEMS).unwrap(), 99);
}

#[test]
fn a_transaction_that_only_its_ltx_file_has_was_committed() {
    let data = litefs_0_5_data();
    let dir = data.path().join("replica/dbs/cart.db");
    overwrite(&dir.join(DATABASE), 4096, &[0; 4096]);
    assert_eq!(count(&dir, ITEMS).unwrap(), 100);
}

#[test]
fn a_database_whose_wal_is_missing_is_refused() {
    let data = litefs_0_5_data();
    let dir = data.path().join("primary/dbs/cart.db");
    fs::remove_file(dir.join(WAL)).unwrap();
    assert!(matches!(count(&dir, ITEMS), Err(Error::Mismatch { .. })));
}

#[test]
fn without_ltx_files_wal_and_journal_decide() {
    let data = litefs_0_5_data();
    let before = "SELECT count(*) FROM t WHERE v = 'before'";
    for (name, query, rows) in [("cart.db", ITEMS, 100), ("hot.db", before, 3000)] {
        let dir = data.path().join("primary/dbs").join(name);
        fs::remove_dir_all(dir.join(LTX)).unwrap();
        assert_eq!(count(&dir, query).unwrap(), rows);
    }
}

/// The original writes such files with `data.compress: false`.
#[test]
fn an_uncompressed_ltx_file_has_the_same_pages() {
    let data = litefs_0_5_data();
    let ltx = fs::read(last_ltx(&data.path().join("primary/dbs/hot.db"))).unwrap();
    let (body, trailer) = ltx.split_at(ltx.len() - 16);
    let mut plain = body[..100].to_vec();
    plain[7] = 0;
    let mut block = lz4_flex::frame::FrameDecoder::new(&body[100..]);
    block.read_to_end(&mut plain).unwrap();
    plain.extend(&trailer[..8]);
    let crc = crc_fast::checksum(crc_fast::CrcAlgorithm::Crc64GoIso, &plain);
    plain.extend(Checksum::new(crc).get().to_be_bytes());
    assert_eq!(pages_of(&plain).unwrap(), pages_of(&ltx).unwrap());
}

#[test]
fn a_damaged_ltx_file_never_gives_other_pages() {
    let data = litefs_0_5_data();
    let ltx = fs::read(last_ltx(&data.path().join("primary/dbs/shop.db"))).unwrap();
    let good = pages_of(&ltx).unwrap();
    for len in 0..ltx.len() {
        assert!(pages_of(&ltx[..len]).is_err(), "cut at {len}");
    }
    let seeded = TestRng::deterministic_rng(RngAlgorithm::ChaCha);
    let mut runner = TestRunner::new_with_rng(ProptestConfig::with_cases(2000), seeded);
    let changes = prop::collection::vec((0..ltx.len(), any::<u8>()), 1..4);
    let result = runner.run(&changes, |changes| {
        let mut damaged = ltx.clone();
        for (offset, byte) in changes {
            damaged[offset] = byte;
        }
        prop_assert!(pages_of(&damaged).ok().is_none_or(|pages| pages == good));
        Ok(())
    });
    result.unwrap();
}

#[test]
fn one_damaged_database_stops_the_adoption_and_the_error_has_the_commands() {
    let data = litefs_0_5_data();
    let root = data.path().join("replica");
    overwrite(&root.join("dbs/cart.db/database"), 2000, b"rot");
    let before = list(&root).unwrap();
    let error = adopt(&root, false).unwrap_err().to_string();
    assert!(
        error.contains("litefs import -name cart.db FILE"),
        "{error}"
    );
    assert_eq!(list(&root).unwrap(), before);
}

#[test]
fn an_interrupted_adoption_begins_again() {
    let data = litefs_0_5_data();
    let root = data.path().join("replica");
    fs::create_dir_all(root.join("upgraded.tmp/files")).unwrap();
    fs::write(root.join("upgraded.tmp/files/shop.db"), "half").unwrap();
    adopt(&root, false).unwrap();
    let copy = fs::read(data_root(&root).unwrap().join("files/shop.db")).unwrap();
    assert_eq!(copy, fs::read(root.join("dbs/shop.db/database")).unwrap());
    assert!(!awaits_adoption(&root).unwrap());
}

#[test]
fn commits_of_the_original_after_the_adoption_are_not_hidden() {
    let data = litefs_0_5_data();
    let root = data.path().join("primary");
    let path = last_ltx(&root.join("dbs/cart.db"));
    let later = fs::read(&path).unwrap();
    fs::remove_file(&path).unwrap();
    adopt(&root, false).unwrap();
    fs::write(&path, later).unwrap();
    assert!(matches!(data_root(&root), Err(Error::WrittenSince { .. })));
    fs::remove_dir_all(root.join("dbs")).unwrap();
    assert_eq!(data_root(&root).unwrap(), root.join("upgraded"));
}

#[test]
fn a_directory_that_this_program_has_used_is_not_adopted() {
    let data = litefs_0_5_data();
    let root = data.path().join("primary");
    assert!(awaits_adoption(&root).unwrap());
    fs::create_dir(root.join("files")).unwrap();
    assert!(!awaits_adoption(&root).unwrap());
    assert_eq!(data_root(&root).unwrap(), root);
}

#[test]
fn a_name_of_16_hex_digits_is_the_originals_only_with_a_database_file() {
    let tmp = tempfile::tempdir().unwrap();
    let dir = tmp.path().join("00000000000000aa");
    fs::create_dir(&dir).unwrap();
    assert!(!is_original(&dir));
    fs::write(dir.join(DATABASE), "").unwrap();
    assert!(is_original(&dir));
}
