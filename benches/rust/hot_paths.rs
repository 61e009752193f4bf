//! Runs the hot paths on fixed input, so that callgrind can count their instructions.
//!
//! usage: hot_paths EMPTY_DIR, by `scripts/bench instructions`
//!
//! Callgrind counts only inside [`counted`], and writes its counts at each [`end_path`]. The first
//! line of the output names the processor. Each other line has a number of operations and a path.

use std::hint::black_box;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use anyhow::{Context, Result, ensure};
use litefs::base::disk::RealDisk;
use litefs::db::log::{Log, LogOptions, ReadAfter, Record, ltx_meta};
use litefs::db::range::{LtxRange, RangeMeta, Wants};
use litefs::db::{Db, NodeContext, Trust};
use litefs_ltx::Txid;
use rusqlite::Connection;

const NAME: &str = "a.db";
const SINGLE_COUNT: usize = 200;
const BURST_COUNT: usize = 10;
const BURST_LEN: usize = 100;
/// A row of about 100 bytes, and an entry at a scattered place of an index.
const INSERT: &str = "INSERT INTO t(k, v) SELECT (n * 7919) % 100003, \
    printf('row %d has the key %x, and a text of about the length that rows have: %020d', n, n * 7919, n * n) \
    FROM (SELECT coalesce(max(id), 0) AS n FROM t)";

fn main() -> Result<()> {
    let dir = std::env::args()
        .nth(1)
        .context("usage: hot_paths EMPTY_DIR")?;
    let dir = Path::new(&dir);
    println!("{}", processor());
    let (primary, sqlite) = open_primary(&dir.join("primary"))?;
    let replica = open(node_in(&dir.join("replica"))?)?;
    let log = open_log(&dir.join("log"))?;
    for record in read_log(&primary, Txid::ZERO)? {
        log.append(&record.meta, &record.ltx)?;
        replica.apply(&[sent(&record)], 0, Wants::default())?;
    }

    capture(&primary, &sqlite, SINGLE_COUNT, 1)?;
    end_path("capture, encode and log a commit", SINGLE_COUNT);
    let records = read_log(&primary, replica.pos().txid)?;
    append(&log, &records)?;
    end_path("append a commit to a log", records.len());
    apply(&replica, &records)?;
    end_path("apply a commit", records.len());

    capture(&primary, &sqlite, BURST_COUNT, BURST_LEN)?;
    end_path("capture, encode and log 100 commits", BURST_COUNT);
    let records = read_log(&primary, replica.pos().txid)?;
    apply(&replica, &records)?;
    end_path("apply a range of 100 commits", BURST_COUNT);

    ensure!(replica.pos() == primary.pos(), "the replica differs");
    Ok(())
}

#[inline(never)]
fn counted(work: &mut dyn FnMut() -> Result<()>) -> Result<()> {
    black_box(work())
}

#[inline(never)]
fn end_path(path: &str, operation_count: usize) {
    println!("{operation_count} {path}");
}

/// Names what libraries choose their code by. Under valgrind this is the processor that it emulates.
fn processor() -> String {
    #[cfg(target_arch = "x86_64")]
    let features = [
        ("sse4.2", is_x86_feature_detected!("sse4.2")),
        ("pclmulqdq", is_x86_feature_detected!("pclmulqdq")),
        ("avx2", is_x86_feature_detected!("avx2")),
        ("bmi2", is_x86_feature_detected!("bmi2")),
        ("erms", is_x86_feature_detected!("ermsb")),
        ("avx512f", is_x86_feature_detected!("avx512f")),
        ("vpclmulqdq", is_x86_feature_detected!("vpclmulqdq")),
    ];
    #[cfg(not(target_arch = "x86_64"))]
    let features: [(&str, bool); 0] = [];
    let present = features.iter().filter(|(_, is_present)| *is_present);
    let arch = std::env::consts::ARCH.to_owned();
    present.fold(arch, |text, (name, _)| format!("{text} {name}"))
}

fn node_in(root: &Path) -> Result<NodeContext> {
    let node = NodeContext::new(root.join("files"), root.join("dbs"), root.join("mnt"));
    for dir in [&node.dirs.files, &node.dirs.metas, &node.dirs.mount] {
        std::fs::create_dir_all(dir)?;
    }
    Ok(node)
}

fn open(node: NodeContext) -> Result<Db> {
    let meta = node.dirs.metas.join("0");
    Ok(Db::open(
        Arc::new(node),
        NAME.parse()?,
        meta,
        Trust::CleanEnd,
    )?)
}

/// Opens a database that SQLite writes in the backing directory, as it does with passthrough.
fn open_primary(root: &Path) -> Result<(Db, Connection)> {
    let node = node_in(root)?;
    node.role.view.publish(litefs::db::RoleState::primary(0));
    node.mount.passthrough.store(true, Ordering::Release);
    let path = node.dirs.files.join(NAME);
    Connection::open(&path)?.execute_batch(
        "PRAGMA journal_mode = wal;
         CREATE TABLE t(id INTEGER PRIMARY KEY, k INTEGER, v TEXT); CREATE INDEX tk ON t(k)",
    )?;
    let db = open(node)?;
    let sqlite = Connection::open(&path)?;
    sqlite.execute_batch("PRAGMA synchronous = off; PRAGMA wal_autocheckpoint = 0")?;
    db.programs().index_opened();
    sqlite.execute(INSERT, [])?;
    db.primary().capture_wal()?;
    Ok((db, sqlite))
}

/// Captures `count` times, each time after `commit_count` commits.
fn capture(db: &Db, sqlite: &Connection, count: usize, commit_count: usize) -> Result<()> {
    let mut insert = sqlite.prepare(INSERT)?;
    for _ in 0..count {
        let goal = Txid(db.pos().txid.0 + commit_count as u64);
        for _ in 0..commit_count {
            insert.execute([])?;
        }
        counted(&mut || Ok(db.primary().capture_wal()?))?;
        ensure!(db.pos().txid == goal, "not all commits were captured");
    }
    Ok(())
}

fn read_log(db: &Db, mut after: Txid) -> Result<Vec<Record>> {
    let mut all = Vec::new();
    while let ReadAfter::Records(records) = db.log().read_after(after, 1 << 20)? {
        after = records.last().context("no record")?.meta.max_txid;
        all.extend(records);
    }
    Ok(all)
}

fn open_log(dir: &Path) -> Result<Log> {
    std::fs::create_dir(dir)?;
    Ok(Log::open(Arc::new(RealDisk), dir, LogOptions::new(ltx_meta))?.0)
}

fn append(log: &Log, records: &[Record]) -> Result<()> {
    for record in records {
        counted(&mut || Ok(log.append(&record.meta, &record.ltx)?))?;
    }
    Ok(())
}

fn apply(replica: &Db, records: &[Record]) -> Result<()> {
    for record in records {
        let range = [sent(record)];
        counted(&mut || Ok(replica.apply(&range, 0, Wants::default()).map(drop)?))?;
    }
    Ok(())
}

/// Describes a record as the stream does.
fn sent(record: &Record) -> LtxRange {
    let meta = RangeMeta {
        epoch: record.meta.epoch,
        min_txid: record.meta.min_txid,
        max_txid: record.meta.max_txid,
        pre: record.meta.pre_apply_checksum,
        post: record.meta.post_apply_checksum,
        timestamp_ms: record.meta.timestamp_ms,
        commit: record.meta.commit,
        page_size: record.meta.page_size.get(),
    };
    let ltx = record.ltx.clone();
    LtxRange { meta, ltx }
}
