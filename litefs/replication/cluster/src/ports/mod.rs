//! Connects the store to replication.
//!
//! | type | job |
//! |---|---|
//! | [`StoreSource`] | the store as a primary sends it |
//! | [`StoreSink`] | the store as a replica fills it |
//! | [`Epochs`] | the epochs that decide which primary this node listens to |
//! | [`Ports`] | the state that these share with the rest of `cluster` |

mod epochs;
mod last_sign;
mod sink;
mod source;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use litefs_ltx::Pos;
use parking_lot::Mutex;
use tokio::sync::watch;

use litefs_base::files::with_suffix;
use litefs_base::illness::Condition;
use litefs_base::lag::Lag;
use litefs_base::wait::HeldRole;
use litefs_base::{DatabaseFilter, DbName};
use litefs_db::NodeContext;
use litefs_protocol::epochs::may_take;
use litefs_store::admission::{Admission, Candidacy};
use litefs_store::data_dir::DataDir;
use litefs_store::{Store, quiet};
use litefs_stream::SinkError;

pub use self::{epochs::Epochs, last_sign::LastRun, sink::StoreSink, source::StoreSource};

/// The only epoch under a static lease.
pub const STATIC_EPOCH: u64 = 1;

/// This node's store, together with its cluster state, such as the cluster id and the epochs.
///
/// A task that needs only the store, the node or the data directory holds that instead.
pub struct Ports {
    pub dialer: litefs_net::Dialer,
    pub node: Arc<NodeContext>,
    pub store: Arc<Store>,
    pub lag: Arc<Lag>,
    pub data_dir: DataDir,
    pub last_run: LastRun,
    /// A leaf lock.
    opening: Mutex<Option<last_sign::Opening>>,
    condition: Arc<Condition>,
    cluster_id: Mutex<Option<String>>,
    pub epochs: Arc<Epochs>,
    /// Databases to follow.
    filter: DatabaseFilter,
    /// Whether the node has had everything its primary had, once.
    pub ready: watch::Sender<bool>,
    pub is_connected: AtomicBool,
    /// Announces each change of the primary.
    pub primary: watch::Sender<KnownPrimary>,
}

/// The cluster's primary, as far as this node knows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KnownPrimary {
    /// `RoleState::announced_epoch`. Only the driver of the role writes it.
    pub here_in: Option<u64>,
    /// Host name of another node that is followed.
    pub followed: Option<String>,
    /// Newest epoch heard of.
    pub newest_epoch: u64,
    /// How often this node became primary, or ceased to be.
    pub change_count: u64,
}

impl Ports {
    pub fn admission(&self) -> &dyn Admission {
        &*self.store.admission
    }

    pub(crate) fn candidacy(&self) -> Candidacy {
        self.admission().candidacy()
    }

    /// Gives the admission its value from Raft, if this node leads.
    pub(crate) fn announce_lead(&self, view: &litefs_consensus::View) {
        if view.is_leader {
            let kept = view.state.releases.as_ref().map(|(_, value)| value);
            self.admission().lead(view.epoch, kept);
        }
    }

    /// Reads the cluster id and the epochs from the data directory.
    pub fn new(
        node: Arc<NodeContext>,
        store: Arc<Store>,
        data_dir: DataDir,
        lag: Arc<Lag>,
        dialer: litefs_net::Dialer,
        filter: DatabaseFilter,
        last_run: LastRun,
    ) -> anyhow::Result<Arc<Ports>> {
        let cluster_id = data_dir.cluster_id()?;
        // Only a static primary starts with the role.
        let is_primary = node.is_primary();
        Ok(Arc::new(Ports {
            dialer,
            epochs: Arc::new(Epochs::read(store.clone(), data_dir.clone())),
            node,
            store,
            lag,
            last_run,
            opening: Mutex::default(),
            condition: Arc::default(),
            cluster_id: Mutex::new(cluster_id),
            data_dir: data_dir.clone(),
            filter,
            ready: watch::Sender::new(is_primary),
            is_connected: AtomicBool::new(false),
            primary: watch::Sender::new(KnownPrimary {
                here_in: is_primary.then_some(STATIC_EPOCH),
                followed: None,
                change_count: 0,
                newest_epoch: match is_primary {
                    true => STATIC_EPOCH,
                    false => data_dir.epoch(),
                },
            }),
        }))
    }

    /// Returns the record of whether this node is ill.
    pub fn condition(&self) -> &Arc<Condition> {
        &self.condition
    }

    /// Returns the id of this node's cluster, if it has one.
    pub fn cluster_id(&self) -> Option<String> {
        self.cluster_id.lock().clone()
    }

    /// Records the id of this node's cluster on disk.
    pub(crate) fn adopt_cluster_id(&self, id: &str) -> Result<(), SinkError> {
        (self.data_dir.set_cluster_id(id)).map_err(not_written("cluster id"))?;
        *self.cluster_id.lock() = Some(id.to_owned());
        Ok(())
    }

    /// Raises the highest epoch seen to `epoch`, on disk first and then in memory. Fails if this
    /// node has already seen a newer epoch.
    pub(crate) fn observe_epoch(&self, epoch: u64) -> Result<(), SinkError> {
        if *self.epochs.check(epoch)? == epoch {
            return Ok(());
        }
        let mut seen = self.epochs.seen.write();
        if !may_take(epoch, *seen) {
            return Err(SinkError::StaleEpoch {
                sent: epoch,
                seen: *seen,
            });
        }
        if epoch > *seen {
            (self.data_dir.set_epoch(epoch)).map_err(not_written("epoch"))?;
            *seen = epoch;
            self.announce(|known| known.newest_epoch = known.newest_epoch.max(epoch));
        }
        Ok(())
    }

    /// Returns the position of each database that has at least one committed transaction.
    pub fn positions(&self) -> Vec<(DbName, Pos)> {
        self.store
            .all()
            .iter()
            .map(|db| (db.name().clone(), db.replica().pos_to_follow_from()))
            .filter(|(_, pos)| pos.txid.0 > 0)
            .collect()
    }

    /// Switches on the gates of the databases that the cluster's settings make gated.
    pub(crate) fn switch_gates_on(&self) {
        for db in self.store.matching(|db| self.node.is_gated(db.name())) {
            db.status().switch_gate_on();
        }
    }

    /// Returns whether `lease.databases` lets this node follow a database.
    pub fn follows(&self, db: &DbName) -> bool {
        self.filter.matches(db)
    }

    /// Returns whether `lease.databases` leaves no database out.
    pub(crate) fn follows_all(&self) -> bool {
        self.filter.patterns().is_empty()
    }

    /// Returns the epoch in which this node is the primary, if it is.
    pub fn primary_epoch(&self) -> Option<u64> {
        self.node.role.now().primary_epoch()
    }

    /// Returns the role of the primary of an epoch, for a wait that is useless without it.
    pub fn role_in(&self, epoch: u64) -> HeldRole<'_> {
        HeldRole {
            changed: &self.node.hooks.role_changed,
            is_held: Box::new(move || self.primary_epoch() == Some(epoch)),
        }
    }

    /// Announces news of the primary.
    fn announce(&self, change: impl FnOnce(&mut KnownPrimary)) {
        self.primary.send_if_modified(|known| {
            let before = known.clone();
            change(known);
            before != *known
        });
        self.node.hooks.role_changed.notify();
    }

    /// Announces that this node has become the primary of an epoch, or has ceased to be.
    pub(crate) fn announce_own(&self, here_in: Option<u64>) {
        self.announce(|known| {
            known.here_in = here_in;
            known.change_count += 1;
            known.followed.take_if(|_| here_in.is_some());
        });
    }

    /// Returns the databases whose commits should wait and do not: programs opened their WALs
    /// before that was decided, and have kept them open since.
    pub fn unheld(&self) -> Vec<String> {
        let all = self.store.all().into_iter();
        let unheld = all.filter(|db| self.is_unheld(db.name()));
        unheld.map(|db| db.name().to_string()).collect()
    }

    /// Returns whether [`Ports::unheld`] has a database.
    pub(crate) fn is_unheld(&self, db: &DbName) -> bool {
        let wal = with_suffix(std::path::Path::new(db.as_str()), "-wal");
        let is_quiet =
            || (self.store.get(db.as_str())).is_some_and(|db| db.programs().quiet.is_on());
        self.node.commit_wait_of(db).is_some()
            && (self.node.is_served_by_kernel(&wal) || is_quiet())
    }

    /// Has the programs with the library follow a new durability, and logs the databases of others.
    pub(crate) async fn hold_commits(&self) {
        let store = self.store.clone();
        // The maintenance ends the marks that are left.
        let _ =
            tokio::task::spawn_blocking(move || quiet::end_outdated(&store, quiet::PATIENCE)).await;
        self.warn_of_unheld();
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
    pub fn newest_epoch(&self) -> u64 {
        let seen = self.epochs.seen.try_read();
        seen.map_or_else(|| self.primary.borrow().newest_epoch, |seen| *seen)
    }
}

fn not_written(file: &'static str) -> impl Fn(anyhow::Error) -> SinkError {
    move |error| SinkError::Io {
        what: format!("{error:#}"),
        source: std::io::Error::other(file),
    }
}
