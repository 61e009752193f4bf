//! Makes commits wait until a majority of the voters has them on disk, or until the backlog is
//! within its bound (`protocol::backlog`).
//!
//! Invariants:
//! - INV-QUORUM-1: `protocol::acks` defines which acknowledgements count.
//! - INV-QUORUM-2: this node counts towards the majority once its own log is on disk. The only
//!   voter needs no sync, unless its litefs.yml names the durability: it is one plain machine.
//! - INV-QUORUM-3: commits wait while the node does not know the cluster's settings.
//! - INV-QUORUM-4: while the voters change, a commit needs a majority of both the old and the new
//!   voters. Earlier commits reach both majorities before the change begins (`voters`), because a
//!   later takeover may ask only the new voters.

mod metrics;
mod offers;

use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Instant;

use litefs_consensus::{Cluster, Durability, NodeId, View};
use litefs_ltx::{Pos, Txid};
use parking_lot::{Condvar, Mutex};
use tokio::sync::watch;

use self::metrics::WaitMetrics;
use crate::ports::Ports;
use litefs_base::DbName;
use litefs_base::timeouts::{ADMISSION, COMMIT_PATIENCE, snapshot_time};
use litefs_config::Resolved;
use litefs_db::range::Applied;
use litefs_db::{CommitWait, Db, LoggedDb, NodeContext};
use litefs_protocol::acks::Acks;
use litefs_protocol::arrivals::{Arrivals, Wait};
use litefs_protocol::backlog::Backlog;
use litefs_protocol::epochs;
use litefs_protocol::members::is_commit_quorum;
use litefs_protocol::timing::COMMIT_POLL;
use litefs_store::Store;
use litefs_store::data_dir::DataDir;
use litefs_stream::replicas::AckListener;
use litefs_traces as traces;

/// Wakes the commits of one database. A few databases share each condition variable, so nothing is
/// kept for a database.
#[derive(Default)]
struct Wakeups([Condvar; 32]);

impl Wakeups {
    fn of(&self, db: &DbName) -> &Condvar {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(db);
        &self.0[usize::from(hash.to_le_bytes()[0]) % self.0.len()]
    }

    fn wake_all(&self) {
        for condvar in &self.0 {
            condvar.notify_all();
        }
    }
}

/// The acknowledgements, and the commits that lack a majority.
#[derive(Debug, Default)]
struct Known {
    acks: Acks,
    /// Epoch of the backlogs.
    epoch: u64,
    /// Only databases with a bound have one.
    backlogs: HashMap<DbName, Backlog>,
}

/// Makes commits wait for a majority.
pub struct Quorum {
    node: Arc<NodeContext>,
    store: Weak<Store>,
    cluster: Cluster,
    data_dir: DataDir,
    view: watch::Receiver<View>,
    /// The durability that litefs.yml asks for.
    file: Durability,
    /// Whether litefs.yml lacks the key.
    is_default: bool,
    /// Order: after the locks of the databases and of their gates, before `coming`.
    known: Mutex<Known>,
    changed: Wakeups,
    /// A leaf lock.
    arrivals: Mutex<Arrivals>,
    /// The cluster's settings have been known once.
    knows_settings: AtomicBool,
    /// A stream has asked for an offer. Clusters in one place pay nothing for offers.
    has_far_stream: AtomicBool,
    /// Times are counted from here.
    begin: Instant,
    /// Voters there will be, while they change.
    /// Order: after `known`, before Raft's view.
    coming: Mutex<Option<BTreeSet<NodeId>>>,
    pub waits: WaitMetrics,
}

impl Quorum {
    pub(crate) fn new(ports: &Ports, cluster: Cluster, config: &Resolved) -> Arc<Quorum> {
        Arc::new(Quorum {
            node: ports.node.clone(),
            store: Arc::downgrade(&ports.store),
            data_dir: ports.data_dir.clone(),
            view: cluster.watch(),
            cluster,
            file: config.file_durability(),
            is_default: config.durability.is_none(),
            known: Mutex::default(),
            changed: Wakeups::default(),
            arrivals: Mutex::default(),
            knows_settings: AtomicBool::new(false),
            has_far_stream: AtomicBool::new(false),
            begin: Instant::now(),
            coming: Mutex::default(),
            waits: WaitMetrics::default(),
        })
    }

    /// Makes commits wait for a majority of these voters too (INV-QUORUM-4).
    pub(crate) fn expect_voters(&self, voters: Option<BTreeSet<NodeId>>) {
        *self.coming.lock() = voters;
        self.confirm_all();
    }

    /// Notes that a node has accepted an epoch.
    pub(crate) fn accepted(&self, node: NodeId, epoch: u64) {
        self.known.lock().acks.accepted(node, epoch);
        self.changed.wake_all();
        self.confirm_all();
    }

    /// Notes that this node has synced a gated database, and was still the primary afterwards.
    pub(super) fn synced_here(&self, epoch: u64, db: &DbName, pos: Pos) {
        self.known.lock().acks.synced_here(epoch, db, pos);
    }

    /// Returns the last transaction for which this node counts in an epoch.
    pub(super) fn synced_txid(&self, epoch: u64, db: &DbName) -> Option<Txid> {
        self.known.lock().acks.here(epoch, db).map(|pos| pos.txid)
    }

    /// Confirms the commits of a gated database that a majority has. It waits for no disk.
    pub(super) fn confirm(&self, db: &Db) {
        let (epoch, me) = (self.node.epoch(), self.node.node_id);
        db.gate().confirm(epoch, |is_ours| {
            let acks = &mut self.known.lock().acks;
            acks.newest_on_majority(epoch, db.name(), me, is_ours, |nodes| {
                self.is_majority(nodes)
            })
        });
    }

    pub(super) fn confirm_all(&self) {
        for db in self.gated_store().iter().flat_map(|store| store.all()) {
            self.confirm_and_offer(&db);
        }
    }

    fn is_being_founded(&self) -> bool {
        !self.knows_settings.load(Ordering::Acquire) && self.data_dir.founding().is_some()
    }

    fn gated_store(&self) -> Option<Arc<Store>> {
        self.node
            .gates()
            .is_any_on()
            .then(|| self.store.upgrade())?
    }

    /// Returns whether a majority has a commit of a `quorum` database on disk. It waits for no
    /// disk.
    pub(super) fn is_on_majority(&self, db: &Db, pos: Pos) -> bool {
        let epoch = self.node.epoch();
        let here = db.log().is_synced();
        self.hides(db.name()) && {
            let acks = &mut self.known.lock().acks;
            self.has_majority(acks, epoch, db.name(), pos.txid, |p| p == pos, here)
        }
    }

    /// Returns whether a majority has a transaction of the history in which positions are
    /// `is_ours`; `here` whether this node is one of those.
    fn has_majority(
        &self,
        acks: &mut Acks,
        epoch: u64,
        db: &DbName,
        txid: Txid,
        is_ours: impl Fn(Pos) -> bool,
        here: bool,
    ) -> bool {
        let here = here.then_some(self.node.node_id);
        self.is_majority(&acks.holders(epoch, db, txid, is_ours, here))
    }

    fn is_majority(&self, nodes: &BTreeSet<u64>) -> bool {
        let coming = self.coming.lock();
        !self.node.is_founding()
            && is_commit_quorum(&self.view.borrow().voter_sets, coming.as_ref(), nodes)
    }

    /// Returns whether the `holders` of a commit and the nodes that still receive its database are
    /// a majority.
    fn is_arriving(&self, db: &DbName, mut holders: BTreeSet<u64>, wait: &mut Wait) -> bool {
        let now = self.begin.elapsed();
        holders.extend(self.arrivals.lock().receivers(db, wait, now));
        self.is_majority(&holders)
    }

    /// Returns whether what a majority lacks, with a commit at `pos`, is within a bound:
    /// milliseconds, and transactions.
    fn is_within(
        &self,
        known: &mut Known,
        epoch: u64,
        db: &DbName,
        pos: Pos,
        bound: (u64, u64),
    ) -> bool {
        let now = self.begin.elapsed();
        if known.epoch != epoch {
            known.epoch = epoch;
            known.backlogs.clear();
        }
        let backlog = known.backlogs.entry(db.clone()).or_default();
        backlog.add(pos, now);
        let acks = &mut known.acks;
        backlog.settle(|txid, is_ours| self.has_majority(acks, epoch, db, txid, is_ours, true));
        backlog.is_within(bound.0, bound.1, now)
    }

    fn is_synced(&self, db: &dyn LoggedDb) -> bool {
        let files = self
            .store
            .upgrade()
            .map_or(Ok(()), |it| it.sync_files_log());
        let synced = files.and_then(|()| db.sync_log());
        if let Err(error) = &synced {
            tracing::error!(db = %db.name(), error = litefs_base::chain(error), "this node does not count for a commit");
        }
        synced.is_ok()
    }

    /// Waits until the commit may be reported to the program as successful. Returns false if the
    /// commit is in doubt.
    fn wait_for_majority(&self, db: &dyn LoggedDb, pos: Pos) -> bool {
        let epoch = self.node.epoch();
        let (base, snapshot_len) = db.base_and_len();
        let snapshot_time = snapshot_time(snapshot_len);
        let begin = Instant::now();
        // Check the role after logging. An earlier fence has reported a position without this
        // commit.
        let primary = self.node.is_primary().then_some(epoch);
        if !epochs::may_commit(epoch, primary) {
            return false;
        }
        let bound = match durability_of(&self.view.borrow(), db.name()) {
            Durability::Async | Durability::Gated => {
                match self.knows_settings.load(Ordering::Acquire) {
                    true => return true,
                    false => None,
                }
            }
            Durability::Bounded { ms, transactions } => Some((ms, transactions)),
            Durability::Quorum => None,
        };
        // A change of the voters that begins later finds this commit in the log (INV-QUORUM-4).
        if self.knows_settings.load(Ordering::Acquire) && self.is_alone() {
            return true;
        }
        // The commit is already on its way to the replicas. A bound needs no sync here.
        let here = bound.is_some() || self.is_synced(db);
        let mut wait = Wait::new(COMMIT_PATIENCE, self.begin.elapsed());
        let mut known = self.known.lock();
        loop {
            // Acknowledgements of an older epoch do not count: their history may have diverged.
            let may_return = match bound {
                None => {
                    let acks = &mut known.acks;
                    self.has_majority(acks, epoch, db.name(), pos.txid, |p| p == pos, here)
                }
                Some(bound) => self.is_within(&mut known, epoch, db.name(), pos, bound),
            };
            if may_return {
                return true;
            }
            let holds = (self.cluster.lease()).is_some_and(|lease| lease.epoch == epoch);
            // The durability has become `async`, so replicas may never report a sync of this
            // commit.
            if holds && !self.waits(db.name()) {
                return true;
            }
            let needs_snapshot = match bound {
                None => base == pos.txid,
                Some(_) => (known.backlogs.get(db.name())).is_some_and(|b| b.lacks(base)),
            };
            (wait.patience, wait.snapshot_len) = match needs_snapshot {
                true => (COMMIT_PATIENCE + snapshot_time, snapshot_len),
                false => (COMMIT_PATIENCE, 0),
            };
            if !holds {
                return false;
            }
            let is_early = self.node.is_founding() && begin.elapsed() < ADMISSION;
            if begin.elapsed() >= wait.patience && !is_early {
                let here = here.then_some(self.node.node_id);
                let holders = (known.acks).holders(epoch, db.name(), pos.txid, |p| p == pos, here);
                if !self.is_arriving(db.name(), holders, &mut wait) {
                    return false;
                }
            }
            self.changed.of(db.name()).wait_for(&mut known, COMMIT_POLL);
        }
    }
}

/// Returns the durability of a database. Files are as safe as the safest rows.
///
/// A replica must never hide a file behind a row that it shows. So under `quorum` their commits
/// wait as for a bound of nothing, which hides none.
fn durability_of(view: &View, db: &DbName) -> Durability {
    let state = &view.state;
    let has = |level| state.durability == level || state.databases.values().any(|it| *it == level);
    match db.is_files() {
        true if has(Durability::Gated) => Durability::Gated,
        true if has(Durability::Quorum) => Durability::Bounded {
            ms: 0,
            transactions: 0,
        },
        _ => state.durability_of(db.as_str()),
    }
}

impl AckListener for Quorum {
    fn greeted(&self, node_id: u64, epoch: u64, instance: u64) {
        self.known.lock().acks.greeted(node_id, epoch, instance);
    }

    fn acked(&self, node_id: u64, epoch: u64, db: &DbName, applied: Applied) {
        let mut known = self.known.lock();
        known.acks.acked(node_id, epoch, db, applied.durable);
        drop(known);
        self.changed.of(db).notify_all();
        if let Some(db) = self.gated_store().and_then(|store| store.get(db.as_str())) {
            match self.raises_offers(node_id) {
                true => self.confirm_and_offer(&db),
                false => self.confirm(&db),
            }
        }
    }

    fn sent(&self, node_id: u64, db: &DbName, len: u64) {
        let now = self.begin.elapsed();
        self.arrivals.lock().add(node_id, db, len, now);
    }
}

impl CommitWait for Quorum {
    fn waits(&self, db: &DbName) -> bool {
        let view = self.view.borrow();
        // A new cluster gets its durability a moment after its first election.
        if view.is_current
            && !(view.state.durability == Durability::Async && self.is_being_founded())
        {
            self.knows_settings.store(true, Ordering::Release);
        }
        // A WAL keeps its mode while it is open. So until the node knows the settings, programs
        // must get a WAL whose commits can wait (INV-QUORUM-3).
        !matches!(
            durability_of(&view, db),
            Durability::Async | Durability::Gated
        ) || !self.knows_settings.load(Ordering::Acquire)
    }

    fn may_wait(&self, db: &DbName) -> bool {
        let is_coming = || {
            let state = &self.view.borrow().state;
            matches!(self.file, Durability::Quorum | Durability::Bounded { .. })
                && state.durability_with_file(self.file) != state.durability
        };
        self.waits(db) || is_coming()
    }

    fn is_alone(&self) -> bool {
        self.is_default && self.is_majority(&BTreeSet::from([self.node.node_id]))
    }

    fn wait(&self, db: &dyn LoggedDb, pos: Pos) -> bool {
        let began = Instant::now();
        let mut span = traces::WaitSpan::begin("wait for majority", traces::Kind::Internal);
        span.text("db.namespace", db.name());
        span.text("litefs.txid", pos.txid);
        let has_majority = self.wait_for_majority(db, pos);
        if has_majority {
            self.node.hooks.observations.note_confirmation();
        } else {
            span.fail("the commit is in doubt");
        }
        self.waits.add(began.elapsed(), has_majority);
        has_majority
    }

    fn is_gated(&self, db: &DbName) -> bool {
        durability_of(&self.view.borrow(), db) == Durability::Gated
    }

    fn offer(&self, db: &DbName, epoch: u64, voter: (u64, u64)) -> Option<Pos> {
        self.offer_to(&*self.gated_store()?.get(db.as_str())?, epoch, voter)
    }

    fn has_gated(&self) -> bool {
        let state = &self.view.borrow().state;
        let mut levels = state.databases.values().chain([&state.durability]);
        levels.any(|level| *level == Durability::Gated)
    }

    fn hides(&self, db: &DbName) -> bool {
        durability_of(&self.view.borrow(), db) == Durability::Quorum
    }

    fn has(&self, db: &dyn LoggedDb, pos: Pos) -> bool {
        // The durability has become `async`: a commit in doubt needs no majority any more.
        if !self.waits(db.name()) {
            return true;
        }
        let epoch = self.node.epoch();
        let has_majority = |here| {
            let acks = &mut self.known.lock().acks;
            self.has_majority(acks, epoch, db.name(), pos.txid, |p| p == pos, here)
        };
        // Senders ask while the commit is on its way. They must not wait for the disk in vain.
        has_majority(true) && (db.sync_log().is_ok() || has_majority(false))
    }
}
