use std::collections::BTreeMap;

use litefs_ltx::{Encoder, Header, HeaderFlags, PageSize, Pgno, Pos, Txid, page_checksum};

use super::*;
use litefs_base::disk::{FailingDisk, Failure, RealDisk};
use litefs_db::log::{Fault, Finding, Log, LogOptions, Opened, ReadAfter, ltx_meta};

const TX_COUNT: u64 = 12;
/// Each page begins with these bytes, which compression leaves as they are.
const PLAINTEXT: &[u8] = b"qwertyuiopasdfgh";

/// The directory of one database. A key is given by its name, and "" is no key.
struct Dir {
    metas: tempfile::TempDir,
    path: PathBuf,
}

fn key(name: &str) -> Option<Key> {
    (!name.is_empty()).then(|| Key::of(name))
}

fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten();
    let mut names = Vec::from_iter(entries.map(|e| e.unwrap().file_name().into_string().unwrap()));
    names.sort();
    names
}

fn append(log: &Log) {
    let Pos {
        txid,
        post_apply_checksum,
    } = log.end_pos();
    let header = Header {
        flags: HeaderFlags::TRACKED,
        page_size: PageSize::new(512).unwrap(),
        commit: 1,
        min_txid: txid.next(),
        max_txid: txid.next(),
        timestamp_ms: 0,
        pre_apply_checksum: (txid > Txid::ZERO).then_some(post_apply_checksum),
        wal_offset: 0,
        wal_size: 0,
        wal_salt1: 0,
        wal_salt2: 0,
        node_id: 1,
    };
    let mut encoder = Encoder::new(header, Vec::new()).unwrap().stored();
    let page = PLAINTEXT.repeat(32);
    encoder.page(Pgno::ONE, &page).unwrap();
    let checksum = page_checksum(Pgno::ONE, &page);
    let ltx = encoder.finish(Some(checksum)).unwrap();
    log.append(&ltx_meta(&ltx).unwrap(), &ltx).unwrap();
    log.sync().unwrap();
}

impl Dir {
    /// Creates a log with sealed files and segments. The log is in `/dev/shm` if possible, because
    /// these tests sync often.
    fn filled(key: &str) -> Dir {
        let metas = tempfile::tempdir_in("/dev/shm")
            .or_else(|_| tempfile::tempdir())
            .unwrap();
        let path = metas.path().join("00000000000000aa");
        let dir = Dir { metas, path };
        let (log, _) = dir.open(key);
        (0..7).for_each(|_| append(&log));
        let done = log
            .maintain(
                0,
                &|files: &[&[u8]]| litefs_ltx::compact(files),
                None,
                &|| Ok(()),
            )
            .unwrap();
        assert!(done.sealed >= 2);
        (7..TX_COUNT).for_each(|_| append(&log));
        dir
    }

    fn open(&self, name: &str) -> (Log, Opened) {
        let options = LogOptions {
            segment_bytes: 2000,
            key: key(name),
            ..LogOptions::new(ltx_meta)
        };
        Log::open(std::sync::Arc::new(RealDisk), &self.path, options).unwrap()
    }

    /// Reads and verifies all records. Returns the last TXID.
    fn last_readable(&self, key: &str) -> u64 {
        let (log, mut at) = (self.open(key).0, Txid::ZERO);
        while let ReadAfter::Records(records) = log.read_after(at, 1).unwrap() {
            let meta = ltx_meta(&records[0].ltx).unwrap();
            assert_eq!(meta.min_txid, at.next());
            let (mut decoder, mut page) =
                (litefs_ltx::Decoder::new(&records[0].ltx).unwrap(), [0; 512]);
            decoder.next_page(&mut page).unwrap();
            assert_eq!(page[..], PLAINTEXT.repeat(32));
            at = meta.max_txid;
        }
        at.0
    }

    fn rekey(&self, disk: &dyn Disk, from: &str, to: &str) -> Result<(), Error> {
        let keys = Keys {
            current: key(to),
            former: Vec::from_iter(key(from)),
        };
        Plan::inspect(self.metas.path(), &keys)?.run(disk)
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

    fn shows_plaintext(&self) -> bool {
        let shows = |file: &Vec<u8>| {
            file.windows(PLAINTEXT.len())
                .any(|bytes| bytes == PLAINTEXT)
        };
        self.files().values().any(shows)
    }
}

#[test]
fn a_missing_key_is_refused_and_changes_no_file() {
    let dir = Dir::filled("a");
    let before = dir.files();
    for key in ["", "b"] {
        let refused = dir.rekey(&RealDisk, "c", key);
        assert!(matches!(refused, Err(Error::MissingKey { .. })));
        assert_eq!(dir.files(), before);
    }
}

#[test]
fn switching_on_rotating_and_switching_off_restores_every_byte_despite_failures() {
    let dir = Dir::filled("");
    let plain = dir.files();
    for step in [
        steps::READ,
        steps::REOPEN_OPEN,
        steps::REOPEN_SYNC,
        steps::REOPEN_RENAME,
    ] {
        for failure in [
            Failure::Crash,
            Failure::CrashAfter,
            Failure::Errno(libc::ENOSPC),
        ] {
            for nth in 1..=plain.len() as u64 {
                for (from, to) in [("", "a"), ("a", "b"), ("b", "")] {
                    let disk = FailingDisk::new();
                    disk.fail(step, nth, failure);
                    dir.rekey(&disk, from, to).unwrap_err();
                    dir.rekey(&RealDisk, from, to).unwrap();
                    assert_eq!(dir.last_readable(to), TX_COUNT);
                    assert_eq!(names(&dir.path), ["log", "ltx"]);
                }
                assert_eq!(dir.files(), plain);
            }
        }
    }
}

#[test]
fn switching_on_leaves_no_plaintext_in_a_torn_tail_or_in_quarantine() {
    let dir = Dir::filled("");
    let (path, whole) = dir.last("log");
    fs::create_dir(dir.path.join("quarantine")).unwrap();
    fs::write(dir.path.join("quarantine/000000000000000a.seg.1"), &whole).unwrap();
    fs::write(path, &whole[..whole.len() - 1]).unwrap();
    assert!(dir.shows_plaintext());
    dir.rekey(&RealDisk, "", "a").unwrap();
    assert!(!dir.shows_plaintext());
    assert_eq!(dir.last_readable("a"), TX_COUNT - 1);
}

#[test]
fn a_change_of_key_neither_hides_nor_deletes_damage() {
    let dir = Dir::filled("a");
    let [_, (sealed, bytes)] = ["log", "ltx"].map(|name| {
        let (path, mut bytes) = dir.last(name);
        *bytes.last_mut().unwrap() ^= 1;
        fs::write(&path, &bytes).unwrap();
        (path, bytes)
    });
    let error = dir.rekey(&RealDisk, "a", "b").unwrap_err();
    assert!(matches!(error, Error::Damaged { path, .. } if path == sealed));
    let kept = dir
        .path
        .join("quarantine")
        .join(sealed.file_name().unwrap());
    fs::create_dir(dir.path.join("quarantine")).unwrap();
    RealDisk.rename("test", &sealed, &kept).unwrap();
    dir.rekey(&RealDisk, "a", "b").unwrap();
    dir.rekey(&RealDisk, "", "b").unwrap();
    assert_eq!(fs::read(kept).unwrap(), bytes);
    let findings = dir.open("b").1.findings;
    assert!(
        matches!(
            findings[0],
            Finding::Damaged {
                fault: Fault::Crc,
                ..
            }
        ),
        "{findings:?}"
    );
}
