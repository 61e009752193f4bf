//! Connects the store to replication: the source on a primary, and the sink on a replica.

mod sink;
mod source;

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use ltx::Pos;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use super::decide::epochs;
use crate::base::files::with_suffix;
use crate::base::illness::Condition;
use crate::base::lag::Lag;
use crate::base::{DatabaseFilter, DbName};
use crate::db::{Db, IncomingSnapshot, NodeContext};
use crate::replication::Milestone;
use crate::store::Store;
use crate::store::data_dir::DataDir;

/// The only epoch under a static lease.
pub(crate) const STATIC_EPOCH: u64 = 1;

/// The store of this node behind both ports.
pub(crate) struct Ports {
    this: Weak<Ports>,
    pub(crate) dialer: crate::net::Dialer,
    pub(crate) node: Arc<NodeContext>,
    pub(crate) store: Arc<Store>,
    pub(crate) lag: Arc<Lag>,
    pub(crate) data_dir: DataDir,
    condition: Arc<Condition>,
    cluster_id: Mutex<Option<String>>,
    /// The highest epoch seen. A thread holds the read lock while it applies data of an epoch, so
    /// nothing older arrives after a fence. Order: after `Roles::changing`, before `Lender::taking`
    /// and the locks of the databases.
    pub(crate) seen_epoch: RwLock<u64>,
    /// Epoch of the primary that is followed.
    pub(crate) followed_epoch: AtomicU64,
    /// The newest accepted epoch: this node's disk has everything that its primary began with.
    pub(crate) accepted_epoch: Arc<AtomicU64>,
    is_accepting: Arc<AtomicBool>,
    /// Announces each accepted epoch.
    acceptance: watch::Sender<u64>,
    /// Databases to follow.
    filter: DatabaseFilter,
    /// Where the primary's histories have been, as it said before the snapshots that are to come.
    histories: Mutex<HashMap<DbName, Vec<Milestone>>>,
    /// Snapshots that were broken off.
    paused: Mutex<HashMap<DbName, IncomingSnapshot>>,
    /// The voters that a recovery has shut out. A leaf lock.
    expelled: Mutex<BTreeSet<u64>>,
    /// There is a database that the primary has not heard of.
    has_own: AtomicBool,
    /// Whether the node has had everything its primary had, once.
    pub(crate) ready: watch::Sender<bool>,
    pub(crate) is_connected: AtomicBool,
    /// Announces each change of the primary.
    pub(crate) role: watch::Sender<RoleNow>,
    /// How often this node became primary, or ceased to be.
    pub(crate) role_changes: AtomicU64,
}

/// The primary, as far as this node knows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RoleNow {
    pub(crate) is_primary: bool,
    /// Host name of another node that is followed.
    pub(crate) followed: Option<String>,
    /// Newest epoch heard of.
    pub(crate) epoch: u64,
}

impl Ports {
    /// Reads the cluster id and the epochs from the data directory.
    pub(crate) fn new(
        node: Arc<NodeContext>,
        store: Arc<Store>,
        data_dir: DataDir,
        lag: Arc<Lag>,
        dialer: crate::net::Dialer,
        filter: DatabaseFilter,
    ) -> anyhow::Result<Arc<Ports>> {
        let cluster_id = data_dir.cluster_id()?;
        // Only a static primary starts with the role.
        let is_primary = node.is_primary();
        Ok(Arc::new_cyclic(|this| Ports {
            dialer,
            this: this.clone(),
            node,
            store,
            lag,
            condition: Arc::default(),
            cluster_id: Mutex::new(cluster_id),
            seen_epoch: RwLock::new(data_dir.epoch()),
            followed_epoch: AtomicU64::new(0),
            accepted_epoch: Arc::new(AtomicU64::new(data_dir.accepted_epoch())),
            is_accepting: Arc::default(),
            acceptance: watch::Sender::new(0),
            data_dir: data_dir.clone(),
            filter,
            histories: Mutex::default(),
            paused: Mutex::default(),
            expelled: Mutex::default(),
            has_own: AtomicBool::new(false),
            ready: watch::Sender::new(is_primary),
            is_connected: AtomicBool::new(false),
            role: watch::Sender::new(RoleNow {
                is_primary,
                followed: None,
                epoch: match is_primary {
                    true => STATIC_EPOCH,
                    false => data_dir.epoch(),
                },
            }),
            role_changes: AtomicU64::new(0),
        }))
    }

    /// Returns the record of whether this node is ill.
    pub(crate) fn condition(&self) -> &Arc<Condition> {
        &self.condition
    }

    /// Returns whether `lease.databases` lets this node follow a database.
    pub(crate) fn follows(&self, db: &DbName) -> bool {
        self.filter.matches(db)
    }

    /// Returns the epoch in which this node is the primary, if it is.
    pub(crate) fn primary_epoch(&self) -> Option<u64> {
        self.node
            .is_primary()
            .then(|| self.node.role.epoch.load(Ordering::Acquire))
    }

    /// Makes this node refuse streams to these nodes.
    pub(crate) fn set_expelled(&self, nodes: BTreeSet<u64>) {
        *self.expelled.lock() = nodes;
    }

    /// Returns a channel that announces each epoch that this node accepts as a replica.
    pub(crate) fn watch_accepted(&self) -> watch::Receiver<u64> {
        self.acceptance.subscribe()
    }

    /// Announces a change of the role.
    pub(crate) fn change_role(&self, change: impl FnOnce(&mut RoleNow)) {
        self.role.send_if_modified(|role| {
            let before = role.clone();
            change(role);
            if before.is_primary != role.is_primary {
                self.role_changes.fetch_add(1, Ordering::Relaxed);
            }
            before != *role
        });
    }

    /// Returns the databases whose commits should wait and do not: programs opened their WALs
    /// before that was decided, and have kept them open since.
    pub(crate) fn unheld(&self) -> Vec<String> {
        let is_unheld = |db: &Arc<Db>| {
            let wal = with_suffix(std::path::Path::new(db.name().as_str()), "-wal");
            self.node.gate_of(db.name()).is_some() && self.node.is_served_by_kernel(&wal)
        };
        let unheld = self.store.all().into_iter().filter(is_unheld);
        unheld.map(|db| db.name().to_string()).collect()
    }

    /// Returns how many databases have a transaction. It waits for none of them.
    pub(crate) fn database_count(&self) -> u64 {
        let all = self.store.all();
        all.iter().filter(|db| db.pos().txid.0 > 0).count() as u64
    }

    /// Logs the databases that `unheld` returns.
    pub(crate) fn warn_of_unheld(&self) {
        let unheld = self.unheld();
        if !unheld.is_empty() {
            tracing::warn!(
                databases = unheld.join(", "),
                "commits of programs that already had these databases open do not wait for other \
                 nodes: restart all of these programs, or have them all reopen the databases"
            );
        }
    }

    /// Returns where a database is, with what readers do not see yet; one that was removed long ago
    /// is where it ended.
    pub(crate) fn logged_pos(&self, name: &DbName) -> Pos {
        match self.store.get(name.as_str()) {
            Some(db) => db.logged_pos(),
            None => self.store.ended(name).map_or(Pos::ZERO, |ended| ended.pos),
        }
    }

    /// Returns the newest epoch that this node has seen. It does not wait for a thread that raises
    /// the epoch, which can take as long as installing a snapshot, or as a disk hangs.
    pub(crate) fn newest_epoch(&self) -> u64 {
        let seen = self.seen_epoch.try_read_recursive();
        seen.map_or_else(|| self.role.borrow().epoch, |seen| *seen)
    }

    /// Records on disk that this node has accepted an epoch, unless it has seen a newer one.
    ///
    /// # Errors
    /// Disk.
    pub(crate) fn accept_epoch(&self, epoch: u64) -> anyhow::Result<bool> {
        self.store.sync_logs()?;
        // Keep this lock until the epoch is on disk. A fenced node has already reported the epoch
        // that it accepted, and the answer must stay true.
        let seen = self.seen_epoch.read();
        if !epochs::may_accept(epoch, *seen) {
            return Ok(false);
        }
        self.data_dir.set_accepted_epoch(epoch)?;
        self.accepted_epoch.fetch_max(epoch, Ordering::AcqRel);
        Ok(true)
    }
}
