//! The clients of the shop's workloads: customers of the proxy, and operators.
//!
//! Their transactions add no unique row. So two histories reach the same position whenever they run
//! the same statement, and the checkers of rows do not apply. `checker::numbers` and
//! `checker::reported` judge them.

mod customers;
mod operator;
pub(crate) mod pictures;
pub(super) mod program;
mod uploaders;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::Result;
use rusqlite::Connection;

use self::customers::Customer;
use self::operator::Operator;
use self::uploaders::{UPLOADER_COUNT, Uploader};
use super::Setup;
use crate::checker::{Act, Receipts, Uploads};
use crate::cluster::{Cluster, Node};
use crate::dice::Dice;
use crate::workload::shop::{LARGE_REPORTS, NUMBERS, OPERATOR, TENANTS, UPLOADS};
use crate::workload::{self, Workloads};

/// The databases that give out numbers, with their journal modes.
const SOURCES: [(&str, &str); 2] = [(COUNTER, "wal"), (QUEUE, "delete")];
const COUNTER: &str = "counter.db";
const QUEUE: &str = "queue.db";
/// The databases of tenants and operators have names that begin with this.
const OWN: &str = "own-";
/// The only row of the template.
const TEMPLATE_ROW: i64 = 1;

/// Returns the names of the databases that give out numbers in a run.
pub(crate) fn sources(workloads: &Workloads) -> Vec<&'static str> {
    let has_numbers = workloads.has(&NUMBERS) || workloads.has(&LARGE_REPORTS);
    Vec::from_iter(SOURCES.iter().filter(|_| has_numbers).map(|it| it.0))
}

/// Makes those databases, in the primary's mount.
pub(crate) fn create(mount: &Path, workloads: &Workloads) -> Result<()> {
    let wanted = sources(workloads);
    for (name, journal) in SOURCES.iter().filter(|it| wanted.contains(&it.0)) {
        workload::create_one(&mount.join(name), journal, |db| {
            db.execute_batch(program::SCHEMA)
        })?;
    }
    if workloads.has(&UPLOADS) {
        let create = |db: &Connection| db.execute_batch(pictures::SCHEMA);
        workload::create_one(&mount.join(pictures::DB), "wal", create)?;
    }
    Ok(())
}

/// Returns the databases that all nodes must have before the clients begin.
pub(crate) fn databases(workloads: &Workloads) -> Vec<&'static str> {
    let mut all = sources(workloads);
    if workloads.has(&UPLOADS) || workloads.is_site() {
        all.extend([pictures::DB, ".litefs-files/files.db"]);
    }
    all
}

/// Makes an ordinary database file with one row.
fn write_file(path: &Path, row: i64) -> Result<()> {
    let add = |db: &Connection| db.execute("INSERT INTO t VALUES(?1, x'')", [row]).map(drop);
    workload::create_one(path, "delete", add)
}

/// Describes the rows of a database, as the value of a `Change`.
fn rows(ids: &[i64]) -> String {
    format!("rows {ids:?}")
}

/// Names the durability of a database, as the subject of a `Change`.
fn durability_of(db: &str) -> String {
    format!("the durability of {db}")
}

/// The state that all clients share.
#[derive(Default)]
struct Shared {
    is_over: AtomicBool,
    receipts: Mutex<Receipts>,
    /// For each database, the process that has given out its last number.
    servers: Mutex<BTreeMap<&'static str, String>>,
}

impl Shared {
    fn receipts(&self) -> MutexGuard<'_, Receipts> {
        self.receipts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Pauses for a random time below `most_ms`. Returns whether the run goes on.
    fn pause(&self, most_ms: u64, dice: &mut Dice) -> bool {
        let end = Instant::now() + Duration::from_millis(dice.below(most_ms));
        while !self.is_over.load(Ordering::Acquire) {
            match end.checked_duration_since(Instant::now()) {
                Some(left) => std::thread::sleep(left.min(Duration::from_millis(100))),
                None => return true,
            }
        }
        false
    }
}

/// All customers and operators of a run.
pub(crate) struct Shop {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

impl Shop {
    /// Starts those that the workloads name.
    pub(crate) fn start(cluster: &Cluster, setup: &Setup) -> Result<Shop> {
        let (workloads, shared) = (&cluster.settings.workload, Arc::<Shared>::default());
        shared.receipts().sources = sources(workloads).into_iter().map(String::from).collect();
        let mut threads = Vec::new();
        if workloads.has(&TENANTS) {
            write_file(&cluster.settings.template(), TEMPLATE_ROW)?;
        }
        for node in 0..setup.node_count {
            let dice =
                |kind: u64| Dice::new(setup.seed ^ (0x5409 + kind) << 32 ^ (node as u64) << 24);
            let customer = |kind| Customer {
                setup: setup.clone(),
                shared: shared.clone(),
                node,
                dice: dice(kind),
            };
            // With two customers, a former primary and the next one each give out one number before
            // the report. Only then are they at the same position.
            let has_reports = workloads.has(&LARGE_REPORTS);
            let takes_numbers = !has_reports || node < 2;
            for (kind, db) in (2..).zip(sources(workloads)).filter(|_| takes_numbers) {
                let customer = customer(kind);
                threads.push((cluster.hub).spawn(move || customer.take_numbers(db, has_reports)));
            }
            if workloads.has(&TENANTS) {
                let customer = customer(0);
                threads.push(cluster.hub.spawn(move || customer.sign_up()));
            }
            if workloads.has(&OPERATOR) {
                let operator = Operator::new(cluster, node, shared.clone(), dice(1))?;
                threads.push(cluster.nodes[node].spawn(move || operator.run()));
            }
        }
        for no in (0..UPLOADER_COUNT).filter(|_| workloads.has(&UPLOADS)) {
            let uploader = Uploader {
                setup: setup.clone(),
                shared: shared.clone(),
                no,
                dice: Dice::new(setup.seed ^ (0xf11e + no) << 32),
                cookies: BTreeMap::new(),
            };
            threads.push(cluster.hub.spawn(move || uploader.run()));
        }
        Ok(Shop { shared, threads })
    }

    /// Ends them, and returns what they were told.
    pub(crate) fn stop(mut self) -> Receipts {
        self.shared.is_over.store(true, Ordering::Release);
        for thread in self.threads.drain(..) {
            // A panic has been printed, and its client's part of the receipts is missing.
            let _ = thread.join();
        }
        std::mem::take(&mut *self.shared.receipts())
    }
}

impl Drop for Shop {
    fn drop(&mut self) {
        self.shared.is_over.store(true, Ordering::Release);
    }
}

/// Returns the databases that a client was told of.
pub(crate) fn reported_databases(receipts: &Receipts) -> BTreeSet<String> {
    let done = receipts.changes.iter().filter(|it| it.error.is_none());
    let of_databases = done.filter(|it| it.act != Act::Switch);
    of_databases.map(|it| it.subject.clone()).collect()
}

/// Reads what each node has of the subjects of all changes.
pub(crate) fn read_finals(cluster: &Cluster, receipts: &mut Receipts) -> Result<()> {
    for node in cluster
        .nodes
        .iter()
        .filter(|_| !receipts.changes.is_empty())
    {
        let mut values = durabilities(node)?;
        for (name, content) in cluster.contents(&node.mount(), OWN)? {
            let value = match content {
                Ok(content) if content.integrity == "ok" => rows(&content.ids),
                Ok(content) => content.integrity,
                Err(error) => error,
            };
            values.insert(name, value);
        }
        receipts.finals.push(values);
    }
    Ok(())
}

/// Reads the pictures of each node, and those of the backup.
pub(crate) fn read_pictures(cluster: &mut Cluster, uploads: &mut Uploads) -> Result<()> {
    if uploads.sent.is_empty() {
        return Ok(());
    }
    // A file whose close has failed is stored later. The checker reports what still differs.
    let _ = cluster.wait("the files to be level", Duration::from_secs(60), |c| {
        c.nodes.iter().all(has_stored_all) && {
            let all = Vec::from_iter(c.nodes.iter().map(|it| c.pictures(&it.mount()).ok()));
            all.windows(2).all(|two| two[0] == two[1])
        }
    });
    let mut places =
        Vec::from_iter((cluster.nodes.iter()).map(|it| (format!("n{}", it.host), it.mount())));
    if cluster.settings.options.backup_interval.is_some() {
        places.push((
            "the backup".to_owned(),
            crate::backup::restore_all(cluster)?,
        ));
    }
    for (place, dir) in places {
        uploads.finals.insert(place, cluster.pictures(&dir)?);
    }
    Ok(())
}

fn has_stored_all(node: &Node) -> bool {
    let asked = node.ask("GET", "/v1/status?only=node", Duration::from_secs(15));
    let status = asked
        .ok()
        .and_then(|(_, body)| serde_json::from_str(&body).ok());
    status.is_some_and(|it: serde_json::Value| it["files"]["unstored"] == serde_json::json!({}))
}

fn durabilities(node: &Node) -> Result<BTreeMap<String, String>> {
    let path = "/v1/status?only=node&detail=nodes";
    let (_, body) = node.ask("GET", path, Duration::from_secs(15))?;
    let mut status: serde_json::Value = serde_json::from_str(&body)?;
    let all: BTreeMap<String, String> =
        serde_json::from_value(status["databaseDurability"].take())?;
    Ok(BTreeMap::from_iter(
        all.into_iter()
            .map(|(db, level)| (durability_of(&db), level)),
    ))
}
