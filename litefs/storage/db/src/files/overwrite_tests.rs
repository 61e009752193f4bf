//! Tests each way to overwrite a database file after an uncaptured file has replaced it.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use litefs_ltx::{Encoder, Header, HeaderFlags, PageSize, Pgno, Pos, Txid, page_checksum};

use crate::range::{LtxRange, RangeMeta, SnapshotStart, Wants};
use crate::{Db, IncomingSnapshot, NodeContext, Trust};

const FOREIGN: &[u8] = b"no database, and nobody else has it";

/// A node without a mount, with one database.
struct Fixture {
    dir: tempfile::TempDir,
    db: Option<Arc<Db>>,
}

/// The only page of a database.
fn page(user_version: u32) -> Vec<u8> {
    let mut made = rusqlite::Connection::open_in_memory().unwrap();
    let set = format!("PRAGMA page_size=4096; PRAGMA user_version={user_version}");
    made.execute_batch(&set).unwrap();
    made.serialize("main").unwrap().to_vec()
}

/// A transaction that leaves a database of this page.
fn record(before: Pos, page: &[u8]) -> LtxRange {
    let post = page_checksum(Pgno::ONE, page);
    let txid = before.txid.next();
    let header = Header {
        flags: HeaderFlags::TRACKED,
        page_size: PageSize::DEFAULT,
        commit: 1,
        min_txid: txid,
        max_txid: txid,
        timestamp_ms: 0,
        pre_apply_checksum: (txid.0 > 1).then_some(before.post_apply_checksum),
        wal_offset: 0,
        wal_size: 0,
        wal_salt1: 0,
        wal_salt2: 0,
        node_id: 0,
    };
    let mut encoder = Encoder::new(header, Vec::new()).unwrap();
    encoder.page(Pgno::ONE, page).unwrap();
    let meta = RangeMeta {
        epoch: 1,
        min_txid: txid,
        max_txid: txid,
        pre: before.post_apply_checksum,
        post,
        timestamp_ms: 0,
        commit: 1,
        page_size: PageSize::DEFAULT.get(),
    };
    let ltx = encoder.finish(Some(post)).unwrap().into();
    LtxRange { meta, ltx }
}

impl Fixture {
    /// A replica that has two transactions.
    fn new() -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        for name in ["files", "dbs", "mnt"] {
            fs::create_dir(dir.path().join(name)).unwrap();
        }
        let mut fixture = Fixture { dir, db: None };
        fixture.open(Trust::CleanEnd, false);
        fixture.apply(1);
        fixture.apply(2);
        assert_eq!(fs::read(fixture.file()).unwrap(), page(2));
        fixture
    }

    fn file(&self) -> PathBuf {
        self.dir.path().join("files/a.db")
    }

    fn meta(&self) -> PathBuf {
        self.dir.path().join("dbs/a")
    }

    fn open(&mut self, trust: Trust, is_primary: bool) -> Arc<Db> {
        self.db = None;
        let path = |name| self.dir.path().join(name);
        let node = NodeContext::new(path("files"), path("dbs"), path("mnt"));
        if is_primary {
            node.role.view.publish(crate::RoleState::primary(0));
        }
        let name = "a.db".parse().unwrap();
        let db = Arc::new(Db::open(Arc::new(node), name, self.meta(), trust).unwrap());
        self.db = Some(db.clone());
        db
    }

    fn db(&self) -> Arc<Db> {
        self.db.clone().unwrap()
    }

    fn apply(&self, user_version: u32) {
        let db = self.db();
        let record = record(db.pos(), &page(user_version));
        let wants = Wants {
            sync: false,
            hides_last: false,
        };
        db.apply(&[record], 1, wants).unwrap();
    }

    fn replace(&self) {
        fs::write(self.file(), FOREIGN).unwrap();
    }

    /// Requires that the foreign file is kept, and the database as it should be.
    fn check(&self, user_version: u32) {
        let kept = fs::read_dir(self.meta().join("quarantine")).unwrap();
        let kept: Vec<Vec<u8>> = kept
            .map(|entry| fs::read(entry.unwrap().path()).unwrap())
            .collect();
        assert!(kept.iter().any(|bytes| bytes == FOREIGN), "not kept");
        assert!(fs::read(self.file()).unwrap() == page(user_version));
    }
}

#[test]
fn a_transaction_of_the_primary_keeps_the_file_that_it_writes_over() {
    let fixture = Fixture::new();
    fixture.replace();
    fixture.apply(3);
    fixture.check(3);
}

#[test]
fn a_page_copy_keeps_the_file_that_it_writes_over() {
    for is_delta in [false, true] {
        let fixture = Fixture::new();
        fixture.replace();
        let page = page(7);
        let start = Pos {
            txid: Txid(9),
            post_apply_checksum: page_checksum(Pgno::ONE, &page),
        };
        let snapshot = SnapshotStart {
            sender_epoch: 2,
            start,
            page_size: PageSize::DEFAULT.get(),
            page_count: 1,
            next: Pgno::ONE,
            is_delta,
        };
        let copy = IncomingSnapshot::begin(fixture.db(), &snapshot, PageSize::DEFAULT, Vec::new());
        let mut copy = copy.unwrap();
        copy.pages(&[(Pgno::ONE, Bytes::from(page))]).unwrap();
        copy.finish(start).unwrap();
        fixture.check(7);
    }
}

#[test]
fn a_start_keeps_the_file_that_it_writes_over_from_the_log() {
    for is_primary in [false, true] {
        for trust in [Trust::CleanEnd, Trust::PageCache, Trust::Nothing] {
            let mut fixture = Fixture::new();
            fixture.db().maintenance().persist(true).unwrap();
            fixture.replace();
            fixture.open(trust, is_primary);
            fixture.check(2);
        }
    }
}

#[test]
fn a_page_copy_that_a_start_puts_in_place_keeps_the_file_that_it_replaces() {
    let mut fixture = Fixture::new();
    let db = fixture.db();
    fs::write(db.files.copy_path(), page(2)).unwrap();
    db.replica().mark_installing(db.pos(), None).unwrap();
    drop(db);
    fixture.replace();
    fixture.open(Trust::PageCache, false);
    fixture.check(2);
}

#[test]
fn a_journal_that_is_rolled_back_keeps_the_file_that_it_writes_over() {
    let fixture = Fixture::new();
    let other = fixture.dir.path().join("other.db");
    let writer = rusqlite::Connection::open(&other).unwrap();
    writer
        .execute_batch(
            "PRAGMA cache_size=5; CREATE TABLE t(v);
             WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x+1 FROM c WHERE x<100)
             INSERT INTO t SELECT zeroblob(3000) FROM c;
             BEGIN; UPDATE t SET v=randomblob(3000)",
        )
        .unwrap();
    let journal = fixture.dir.path().join("other.db-journal");
    fs::copy(journal, fixture.file().with_extension("db-journal")).unwrap();
    fixture.replace();
    fixture
        .db()
        .files()
        .roll_back_journal(fixture.db().log())
        .unwrap();
    let kept = fs::read_dir(fixture.meta().join("quarantine")).unwrap();
    let mut kept = kept.map(|entry| fs::read(entry.unwrap().path()).unwrap());
    assert!(kept.any(|bytes| bytes == FOREIGN));
}

#[test]
fn nothing_is_kept_of_a_file_whose_first_page_a_power_cut_took() {
    let mut fixture = Fixture::new();
    fixture.db().maintenance().persist(true).unwrap();
    let len = fs::metadata(fixture.file()).unwrap().len();
    fs::write(fixture.file(), vec![0; usize::try_from(len).unwrap()]).unwrap();
    fixture.open(Trust::Nothing, false);
    let db = fixture.db();
    let healed = fs::read(fixture.file()).unwrap();
    assert!(healed.starts_with(b"SQLite format 3"), "{:?}", db.pos());
    let aside = fs::read_dir(fixture.meta().join("quarantine"));
    let aside: Vec<_> = (aside.into_iter().flatten())
        .map(|entry| entry.unwrap().file_name())
        .collect();
    assert!(aside.is_empty(), "{aside:?}");
}
