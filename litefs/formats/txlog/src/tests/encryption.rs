use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use super::*;
use crate::record::{Kind, RECORD_HEADER_LEN};

/// The directory of one database. A key is given by its name, and "" is no key.
struct Dir {
    _metas: tempfile::TempDir,
    path: PathBuf,
}

fn key(name: &str) -> Option<Key> {
    (!name.is_empty()).then(|| Key::of(name))
}

impl Dir {
    /// Makes a log with sealed files and segments.
    fn filled(key: &str) -> (Dir, Vec<Part>) {
        let metas = tempdir();
        let dir = Dir {
            path: metas.path().join("00000000000000aa"),
            _metas: metas,
        };
        let (log, _) = dir.open(key).unwrap();
        let mut parts = fill_synced(&log, 7);
        assert_eq!(maintain(&log).sealed, 2);
        parts.extend(fill_synced(&log, 5));
        (dir, parts)
    }

    fn open(&self, name: &str) -> Result<(Log, Opened), Error> {
        Log::open(
            Arc::new(RealDisk),
            &self.path,
            LogOptions {
                key: key(name),
                ..options()
            },
        )
    }

    fn files(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        let dirs = ["log", "ltx", "quarantine"].map(|dir| self.path.join(dir));
        let paths = dirs
            .iter()
            .flat_map(|dir| names(dir).into_iter().map(|name| dir.join(name)));
        paths
            .map(|path| (path.clone(), fs::read(path).unwrap()))
            .collect()
    }

    fn last(&self, dir: &str) -> (PathBuf, Vec<u8>) {
        self.files()
            .into_iter()
            .rfind(|(path, _)| path.starts_with(self.path.join(dir)))
            .unwrap()
    }

    fn shows(&self, part: &Part) -> bool {
        let marker: Vec<u8> = part.body.iter().map(|byte| byte ^ DISGUISE).collect();
        self.files()
            .values()
            .any(|file| file.windows(marker.len()).any(|bytes| bytes == marker))
    }
}

fn stored_len(part: &Part) -> usize {
    RECORD_HEADER_LEN
        + toy_ltx(std::slice::from_ref(part)).len()
        + crate::encryption::RECORD_OVERHEAD
}

#[test]
fn segments_and_sealed_files_show_no_plaintext_and_read_the_same() {
    for key in ["", "a"] {
        let (dir, parts) = Dir::filled(key);
        assert!(parts.iter().all(|part| dir.shows(part) == key.is_empty()));
        check(&dir.open(key).unwrap().0, &parts);
    }
}

#[test]
fn a_missing_or_wrong_key_is_refused_and_changes_no_file() {
    let (dir, _) = Dir::filled("a");
    let before = dir.files();
    for key in ["", "b"] {
        assert!(matches!(dir.open(key), Err(Error::OtherKey { .. })));
        assert_eq!(dir.files(), before);
    }
}

#[test]
fn a_torn_record_is_cut_and_is_written_again_with_another_key_stream() {
    let (dir, parts) = Dir::filled("a");
    let (last, before) = parts.split_last().unwrap();
    let (path, whole) = dir.last("log");
    let mut seen = std::collections::BTreeSet::new();
    for cut_len in 1..stored_len(last) - 4 {
        fs::write(&path, &whole[..whole.len() - cut_len]).unwrap();
        let (log, opened) = dir.open("a").unwrap();
        assert!(
            matches!(opened.findings[..], [Finding::TornTail { .. }]),
            "{opened:?}"
        );
        assert_eq!(follow(&log, Txid::ZERO).unwrap(), before);
        append(&log, last).unwrap();
        assert!(seen.insert(fs::read(&path).unwrap()[whole.len() - 40..][..16].to_vec()));
    }
}

#[test]
fn a_changed_header_with_a_good_crc_is_noticed() {
    let (dir, parts) = Dir::filled("a");
    let (last, (path, mut bytes)) = (parts.last().unwrap(), dir.last("log"));
    let offset = bytes.len() - stored_len(last);
    let (header, body) = bytes[offset..].split_at_mut(RECORD_HEADER_LEN);
    let meta = RecordMeta {
        commit: 1,
        ..last.meta
    };
    header.copy_from_slice(&record::encode_header(&meta, Kind::Transactions, body));
    fs::write(path, bytes).unwrap();
    let read = follow(&dir.open("a").unwrap().0, Txid::ZERO);
    assert!(matches!(
        read,
        Err(Error::Corrupt {
            fault: Fault::Authentication,
            ..
        })
    ));
}
