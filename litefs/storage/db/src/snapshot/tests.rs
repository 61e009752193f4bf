//! Tests snapshots that follow an interrupted one.

use std::fs;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bytes::Bytes;
use litefs_ltx::{Checksum, PageSize, Pgno, Pos, Txid, page_checksum};

use super::IncomingSnapshot;
use crate::page_checksums::PageChecksums;
use crate::range::SnapshotStart;
use crate::{Db, DbError, NodeContext, Trust};

const PAGE_LEN: usize = 1024;

/// A state of the sender's database.
struct State {
    txid: u64,
    bytes: Vec<u8>,
}

impl State {
    /// Makes a database in which each row fills one page with its letter.
    fn new(txid: u64, rows: &str) -> State {
        let mut db = rusqlite::Connection::open_in_memory().unwrap();
        (db.execute_batch("PRAGMA page_size=1024; CREATE TABLE t(v)")).unwrap();
        for letter in rows.chars() {
            let row = letter.to_string().repeat(900);
            db.execute("INSERT INTO t VALUES(?1)", [row]).unwrap();
        }
        let bytes = db.serialize("main").unwrap().to_vec();
        State { txid, bytes }
    }

    fn pages(&self) -> impl Iterator<Item = (Pgno, Bytes)> {
        let pages = self.bytes.chunks(PAGE_LEN).map(Bytes::copy_from_slice);
        (1..).filter_map(Pgno::new).zip(pages)
    }

    fn start(&self, is_delta: bool) -> SnapshotStart {
        let sums = self.pages().map(|(pgno, page)| page_checksum(pgno, &page));
        SnapshotStart {
            sender_epoch: 1,
            start: Pos {
                txid: Txid(self.txid),
                post_apply_checksum: sums.fold(Checksum::EMPTY, |a, b| a ^ b),
            },
            page_size: PAGE_LEN.try_into().unwrap(),
            page_count: self.pages().count().try_into().unwrap(),
            next: Pgno::ONE,
            is_delta,
        }
    }

    fn missing_from(&self, offer: &PageChecksums) -> Vec<(Pgno, Bytes)> {
        let pages = self.pages();
        (pages.filter(|(pgno, page)| offer.get(*pgno) != Some(page_checksum(*pgno, page))))
            .collect()
    }

    /// Sends the pages that a database lacks.
    fn send_to(&self, db: &Arc<Db>) -> IncomingSnapshot {
        let own = db.checksums().1;
        let start = self.start(own.page_count() > 0);
        let page_size = PageSize::new(start.page_size).unwrap();
        let mut writer =
            IncomingSnapshot::begin(db.clone(), &start, page_size, Vec::new()).unwrap();
        writer.pages(&self.missing_from(&own)).unwrap();
        writer
    }

    fn finish(&self, writer: IncomingSnapshot, db: &Db) {
        writer.finish(self.start(true).start).unwrap();
        assert!(fs::read(&db.paths().main).unwrap() == self.bytes);
    }
}

fn replica(dir: &tempfile::TempDir) -> Arc<Db> {
    let [files, metas, mount] = ["files", "dbs", "mnt"].map(|name| dir.path().join(name));
    for dir in [&files, &metas, &mount] {
        fs::create_dir(dir).unwrap();
    }
    let (meta, node) = (metas.join("a"), NodeContext::new(files, metas, mount));
    let name = "a.db".parse().unwrap();
    Arc::new(Db::open(Arc::new(node), name, meta, Trust::CleanEnd).unwrap())
}

#[test]
fn the_next_snapshot_takes_only_the_pages_that_an_interrupted_one_has_not_brought() {
    // The last state undoes one change of the interrupted snapshot, and makes one more.
    for (has_pages, last_rows, count) in
        [(false, "abCDEf", 2), (true, "abCDEf", 2), (true, "aB", 2)]
    {
        let dir = tempfile::tempdir().unwrap();
        let db = replica(&dir);
        if has_pages {
            let first = State::new(1, "abcdef");
            first.finish(first.send_to(&db), &db);
        }
        let mut writer = State::new(2, "aBCDef").send_to(&db);
        let last = State::new(3, last_rows);
        assert!(writer.is_of_use() && writer.is_continued_by(&last.start(true)));
        let missing = last.missing_from(&writer.offer(db.checksums().1));
        assert_eq!(missing.len(), count, "{last_rows}");
        writer.resumed(&last.start(true), Vec::new());
        assert_eq!(writer.resume_point(), None);
        writer.pages(&missing).unwrap();
        last.finish(writer, &db);
    }
}

#[test]
fn a_diverged_node_whose_pages_were_not_as_logged_finds_those_that_a_delta_leaves_alone() {
    let dir = tempfile::tempdir().unwrap();
    let db = replica(&dir);
    let (ours, theirs) = (State::new(2, "abcdef"), State::new(2, "Abcdef"));
    ours.finish(ours.send_to(&db), &db);
    let file = fs::File::options().write(true).open(&db.paths().main);
    let last_page = (ours.bytes.len() - PAGE_LEN) as u64;
    file.unwrap().write_all_at(b"x", last_page + 500).unwrap();
    (theirs.send_to(&db).finish(theirs.start(true).start)).unwrap();
    assert_eq!(db.damaged_count(), 1);
}

/// A node that wins an election begins a snapshot of its own, beside that from the dead primary.
#[test]
fn a_snapshot_cannot_install_the_pages_of_a_later_one() {
    let dir = tempfile::tempdir().unwrap();
    let db = replica(&dir);
    let (first, next) = (State::new(1, "abcdef"), State::new(2, "ABCDEF"));
    let (earlier, later) = (first.send_to(&db), next.send_to(&db));
    let offers = (earlier.is_of_use(), earlier.resume_point());
    let finished = earlier.finish(first.start(false).start);
    assert!(finished.is_err() || fs::read(&db.paths().main).unwrap() == first.bytes);
    assert!(matches!(finished, Err(DbError::SnapshotReplaced)));
    assert_eq!(offers, (false, None));
    next.finish(later, &db);
}

#[test]
fn late_pages_of_an_earlier_snapshot_reach_no_file() {
    let dir = tempfile::tempdir().unwrap();
    let db = replica(&dir);
    let (first, next) = (State::new(1, "abcdef"), State::new(2, "ABCDEF"));
    let (mut earlier, later) = (first.send_to(&db), next.send_to(&db));
    let late = Vec::from_iter(first.pages());
    let before = earlier.pages(&late);
    next.finish(later, &db);
    // The file of the snapshots is now the database.
    let after = earlier.pages(&late);
    assert!(fs::read(&db.paths().main).unwrap() == next.bytes);
    assert!(before.is_err() && after.is_err());
}

#[test]
fn a_first_page_that_a_failed_snapshot_has_zeroed_is_asked_for() {
    let dir = tempfile::tempdir().unwrap();
    let db = replica(&dir);
    let (first, next) = (State::new(1, "abcdef"), State::new(2, "aBcdef"));
    first.finish(first.send_to(&db), &db);
    assert_eq!(next.missing_from(&db.checksums().1).len(), 1);
    let file = fs::File::options().write(true).open(&db.paths().main);
    file.unwrap().write_all_at(&[0; PAGE_LEN], 0).unwrap();
    db.state.lock().trouble = Some("a write has failed".into());
    next.finish(next.send_to(&db), &db);
    assert!(!db.paths().meta.join("quarantine").exists());
}
