//! Writes and reads a database in every region during a drill.
//!
//! Each region has a writer and a reader. A writer writes only while its node is the primary.
//! They use a database of their own, and keep it open only for one statement.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rusqlite::{Connection, OpenFlags};

use super::outcome::{Read, Write};
use litefs_proxy::{Confirmed, confirmed_path};
use litefs_rpc::client::Client;

pub(super) const DB: &str = "litefs-dev.db";
const PAUSE: Duration = Duration::from_millis(25);
const CONFIRMING: Duration = Duration::from_secs(2);

/// One region's mount, and its node if the durability is `gated`.
pub(super) type Target = (PathBuf, Option<Client>);

/// The threads end when this is dropped.
pub(super) struct Probes(Arc<Shared>);

#[derive(Default)]
struct Shared {
    is_over: AtomicBool,
    last_id: AtomicI64,
    writes: Mutex<Vec<Write>>,
    reads: Mutex<Vec<Read>>,
}

fn open(mount: &Path) -> rusqlite::Result<Connection> {
    let db = Connection::open_with_flags(mount.join(DB), OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    db.busy_timeout(PAUSE)?;
    Ok(db)
}

/// Creates the database on the primary, if it is missing.
pub(super) fn create(mount: &Path) -> rusqlite::Result<()> {
    let sql =
        "PRAGMA journal_mode = WAL; CREATE TABLE IF NOT EXISTS probes(id INTEGER PRIMARY KEY)";
    Connection::open(mount.join(DB))?.execute_batch(sql)
}

/// Returns the rows that a region has.
pub(super) fn ids(mount: &Path) -> rusqlite::Result<HashSet<i64>> {
    let db = open(mount)?;
    db.busy_timeout(Duration::from_secs(5))?;
    let mut query = db.prepare("SELECT id FROM probes")?;
    query.query_map([], |row| row.get(0))?.collect()
}

/// Waits as the proxy does before it responds, and returns the history number.
fn confirm(node: Option<&Client>, history: Option<u64>) -> anyhow::Result<Option<u64>> {
    let Some(node) = node else {
        return Ok(None);
    };
    let path = confirmed_path(history, CONFIRMING);
    let confirmed: Confirmed = crate::block_on(async { Ok(node.get_json(&path).await?) })?;
    Ok(Some(confirmed.history))
}

impl Probes {
    pub(super) fn start(targets: impl Iterator<Item = Target>) -> Probes {
        let shared = Arc::new(Shared {
            // Higher than the ids of every earlier drill.
            last_id: (litefs_base::clock::wall_ms() * 1000).into(),
            ..Shared::default()
        });
        for (region, target) in targets.enumerate() {
            for probe in [Shared::write, Shared::read] {
                let (shared, target) = (shared.clone(), target.clone());
                std::thread::spawn(move || {
                    while !shared.is_over.load(Ordering::Acquire) {
                        probe(&shared, region, &target);
                        #[expect(clippy::disallowed_methods, reason = "periodic work")]
                        std::thread::sleep(PAUSE);
                    }
                });
            }
        }
        Probes(shared)
    }

    /// Returns the commits that were acknowledged, in the order of their ends.
    pub(super) fn writes(&self) -> Vec<Write> {
        self.0.writes.lock().clone()
    }

    /// Ends the reads with what a client would get now. With `gated`, a node responds only once its
    /// last commit is confirmed.
    pub(super) fn last_reads(&self, nodes: &[Option<Client>]) -> Vec<Read> {
        let fails = |node: &Option<Client>| confirm(node.as_ref(), None).is_err();
        let failed = std::thread::scope(|scope| {
            let asked = Vec::from_iter(nodes.iter().map(|node| scope.spawn(move || fails(node))));
            Vec::from_iter(asked.into_iter().map(|it| it.join().unwrap_or(true)))
        });
        let regions = (0..nodes.len()).filter(|region| failed[*region]);
        let mut reads = self.reads();
        reads.extend(regions.map(|region| Read {
            region,
            at: Instant::now(),
            newest_id: None,
        }));
        reads
    }

    pub(super) fn reads(&self) -> Vec<Read> {
        self.0.reads.lock().clone()
    }
}

impl Drop for Probes {
    fn drop(&mut self) {
        self.0.is_over.store(true, Ordering::Release);
    }
}

impl Shared {
    fn write(&self, region: usize, (mount, node): &Target) {
        let commit = || {
            let mut db = open(mount)?;
            let tx = db.transaction_with_behavior(rusqlite::TransactionBehavior::Immediate)?;
            let history = confirm(node.as_ref(), None)?;
            let (id, began) = (
                self.last_id.fetch_add(1, Ordering::AcqRel) + 1,
                Instant::now(),
            );
            tx.execute("INSERT INTO probes VALUES (?)", [id])?;
            tx.commit()?;
            drop(db);
            confirm(node.as_ref(), history)?;
            let mut writes = self.writes.lock();
            writes.push(Write {
                region,
                id,
                began,
                ended: Instant::now(),
            });
            anyhow::Ok(())
        };
        // With write forwarding, a replica would take the database away from the primary's probe.
        if !mount.join(".primary").exists() {
            // A failure shows as a pause between two commits.
            let _ = commit();
        }
    }

    fn read(&self, region: usize, (mount, _): &Target) {
        let at = Instant::now();
        let newest = open(mount).and_then(|db| {
            db.busy_timeout(Duration::from_secs(1))?;
            db.query_row("SELECT coalesce(max(id), 0) FROM probes", [], |row| {
                row.get(0)
            })
        });
        self.reads.lock().push(Read {
            region,
            at,
            newest_id: newest.ok(),
        });
    }
}
