//! Finds pages that this node's disk has damaged, and heals them (`db::damage`).
//!
//! | module | job |
//! |---|---|
//! | this one | `litefs verify` |
//! | `patrol` | checks all pages slowly, again and again |
//! | `repairs` | exchanges good copies with other nodes |

mod patrol;
mod repairs;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::OptionFuture;
use litefs_ltx::Pgno;
use tokio::sync::watch;
use tokio::task::JoinSet;

use litefs_api::verify::{Exchange, Verified, VerifiedDb};
use litefs_base::{DbName, chain};
use litefs_cluster::election::Election;
use litefs_cluster::ports::Ports;
use litefs_db::repair::Checked;
use litefs_db::{Db, DbError, NodeContext};
use litefs_net::Dialer;
use litefs_rpc::NodeError;
use litefs_store::Store;
use litefs_stream::replicas::Replicas;

/// How many bytes of a database are checked at a time.
const PIECE_LEN: u32 = 1 << 20;
/// How long `litefs verify` tries a piece that programs keep busy.
const BUSY_PATIENCE: Duration = Duration::from_secs(5);
/// How long `litefs verify` waits for the next healed page. A replica may take 10 s to reconnect.
const HEAL_PATIENCE: Duration = Duration::from_secs(15);
const POLL: Duration = Duration::from_millis(10);

/// Checks and heals the databases of this node.
pub(super) struct Verifier {
    node: Arc<NodeContext>,
    store: Arc<Store>,
    dialer: Dialer,
    replicas: Arc<Replicas>,
    election: Option<Arc<Election>>,
    /// The address of the node that this one follows.
    target: watch::Receiver<Option<String>>,
    /// An operator has asked, so the replicas are asked again too.
    is_requested: AtomicBool,
    files: Option<Arc<litefs_files::Files>>,
}

impl Verifier {
    pub(super) fn new(
        ports: &Ports,
        replicas: Arc<Replicas>,
        election: Option<Arc<Election>>,
        target: watch::Receiver<Option<String>>,
        files: Option<Arc<litefs_files::Files>>,
    ) -> Arc<Verifier> {
        Arc::new(Verifier {
            node: ports.node.clone(),
            store: ports.store.clone(),
            dialer: ports.dialer.clone(),
            replicas,
            election,
            target,
            files,
            is_requested: AtomicBool::new(false),
        })
    }

    /// Starts the background work. It ends when the result is dropped.
    pub(super) fn start(self: &Arc<Self>) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        tasks.spawn(patrol::run(self.store.clone()));
        tasks.spawn(self.clone().repair());
        tasks
    }

    /// Waits until no page is damaged, or until none was healed for a while.
    async fn wait_for_repairs(&self, dbs: &[Arc<Db>]) {
        let count = || dbs.iter().map(|db| db.damaged_count()).sum::<usize>();
        let (mut left, mut since) = (count(), Instant::now());
        if left > 0 {
            self.is_requested.store(true, Ordering::Release);
            self.signals().wake.notify_one();
        }
        while left > 0 && since.elapsed() < HEAL_PATIENCE {
            #[expect(clippy::disallowed_methods, reason = "this state has no signal")]
            tokio::time::sleep(POLL).await;
            if std::mem::replace(&mut left, count()) > left {
                since = Instant::now();
            }
        }
    }

    /// Checks one database or all, and waits a limited time for damaged pages to be healed.
    ///
    /// # Errors
    /// `NotFound`.
    pub(crate) async fn verify(
        self: Arc<Self>,
        name: Option<DbName>,
    ) -> Result<Verified, NodeError> {
        let is_meant = |other: &DbName| name.as_ref().is_none_or(|name| name == other);
        let (mut dbs, mut broken) = (self.store.all(), self.store.broken());
        dbs.retain(|db| is_meant(db.name()) && db.published().page_count > 0);
        broken.retain(|(name, _)| is_meant(name));
        let files = self.files.clone().filter(|_| is_meant(&DbName::files()));
        if let Some(name) = name.filter(|_| dbs.is_empty() && broken.is_empty()) {
            return Err(NodeError::NotFound(name));
        }
        let healed = |db: &Db| db.activity().healed_count.load(Ordering::Relaxed);
        let mut checks = Vec::new();
        for db in &dbs {
            let (before, db) = (healed(db), db.clone());
            let checked = tokio::task::spawn_blocking(move || check_all(&db)).await;
            checks.push((before, checked.unwrap_or_else(|e| Err(e.to_string()))));
        }
        self.wait_for_repairs(&dbs).await;
        let mut open = Vec::new();
        for (db, (healed_before, checked)) in dbs.iter().zip(checks) {
            let counted = db.clone();
            let count = move || checked.and_then(|()| count_inverted(&counted));
            let counting = tokio::task::spawn_blocking(count);
            let inverted = counting.await.unwrap_or_else(|e| Err(e.to_string()));
            open.push(VerifiedDb {
                name: db.name().to_string(),
                page_count: db.published().page_count,
                healed_count: healed(db) - healed_before,
                damaged_count: db.damaged_count() as u64,
                inverted_count: inverted.clone().unwrap_or(0),
                error: inverted.err(),
            });
        }
        let broken = broken.into_iter().map(|(name, why)| VerifiedDb {
            name: name.to_string(),
            page_count: 0,
            healed_count: 0,
            damaged_count: 0,
            inverted_count: 0,
            error: Some(why),
        });
        let mut databases: Vec<VerifiedDb> = open.into_iter().chain(broken).collect();
        databases.sort_by(|a, b| a.name.cmp(&b.name));
        let files = OptionFuture::from(files.map(crate::files::verify)).await;
        Ok(Verified { databases, files })
    }

    /// Takes another node's copies, and returns those that it wants. May block.
    pub(crate) fn exchange(&self, theirs: Exchange) -> Exchange {
        self.take_copies(theirs.copies, "another node");
        self.offer(&theirs.wanted)
    }
}

/// Returns how many pieces of [`PIECE_LEN`] bytes a database has.
fn piece_count(db: &Db) -> u32 {
    let published = db.published();
    (published.page_count).div_ceil(PIECE_LEN / published.page_size.max(1))
}

/// Checks one piece of a database. Blocks for up to `patience` while programs keep it busy.
fn check_piece(db: &Db, piece_index: u32, patience: Duration) -> Result<Checked, DbError> {
    let began = Instant::now();
    loop {
        let published = db.published();
        let count = PIECE_LEN / published.page_size.max(1);
        let first = piece_index.saturating_mul(count);
        let indexes = first..first.saturating_add(count).min(published.page_count);
        let pages: Vec<Pgno> = indexes.filter_map(|index| Pgno::new(index + 1)).collect();
        match db.repair().check_pages(&pages)? {
            #[expect(clippy::disallowed_methods, reason = "polls SQLite's locks")]
            Checked::Busy if began.elapsed() < patience => std::thread::sleep(POLL),
            checked => return Ok(checked),
        }
    }
}

/// Checks all pages of a database. An error says why some were left out.
fn check_all(db: &Db) -> Result<(), String> {
    let mut patience = BUSY_PATIENCE;
    for piece_index in 0..piece_count(db) {
        if check_piece(db, piece_index, patience).map_err(|e| chain(&e))? == Checked::Busy {
            patience = Duration::ZERO;
        }
    }
    match patience.is_zero() {
        true => Err("a program keeps it locked, or its pages are arriving: try again".to_owned()),
        false => Ok(()),
    }
}

/// Counts the inverted pages of a database, once its repairs have ended.
fn count_inverted(db: &Db) -> Result<u64, String> {
    match db.damaged_count() {
        0 => db.repair().count_inverted_pages().map_err(|e| chain(&e)),
        // A page that the disk has damaged may begin with any byte.
        _ => Ok(0),
    }
}
