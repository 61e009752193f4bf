//! The replicas of this node and their acknowledgements, for status, metrics, quorum commits and
//! log retention.
//!
//! A replica stays listed after it leaves, so that retention may favour its return; how long the
//! log waits for it is the log's own policy. One `NodeId` has one connection (INV-REPL-5): a
//! process that connects again replaces its older connection, another process with the same id is
//! refused while the first is heard from.

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use litefs_ltx::Pos;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use litefs_base::DbName;
use litefs_base::history::History;
use litefs_base::wait::Signal;
use litefs_ranges::range::Applied;

/// Departed replicas remembered.
const MAX_DEPARTED: usize = 256;

/// Closes a stream whose replica is to offer copies of pages (docs/internals/formats/stream.md).
pub(super) const NEEDS_PAGES: &str = "the primary needs copies of damaged pages";

/// Told of every ack, on the task that reads it: for commits that wait for a quorum. Must not
/// block.
pub trait AckListener: Send + Sync + 'static {
    /// A process of a replica has opened a stream of this epoch.
    fn greeted(&self, _node_id: u64, _epoch: u64, _instance: u64) {}
    /// A replica reports where its snapshot is, over a stream of this epoch.
    fn acked(&self, node_id: u64, epoch: u64, db: &DbName, applied: Applied);
    /// The connection to a replica has taken records or pages of a database.
    fn sent(&self, _node_id: u64, _db: &DbName, _len: u64) {}
}

/// What a fixed primary without databases hears before it begins.
#[derive(Debug, Default)]
pub struct Newcomer {
    /// Refuses all replicas. None must take this node's cluster id, or its lack of databases.
    pub is_listening: AtomicBool,
    /// Announces the host name of each replica that calls with another cluster's databases.
    pub stranger: watch::Sender<Option<String>>,
}

/// All replicas of this node.
pub struct Replicas {
    history: Arc<History>,
    entries: Mutex<HashMap<u64, Entry>>,
    listener: OnceLock<Arc<dyn AckListener>>,
    /// Changes after the listener has heard of an acknowledgement.
    acks: watch::Sender<()>,
    /// Is notified when a replica connects or acknowledges.
    pub changed: Signal,
    /// Is cancelled when this primary falls asleep. A node that wakes must wait for the next one.
    pub closed: CancellationToken,
    /// The start of a fixed primary.
    pub newcomer: Newcomer,
    /// The replicas that came back with less than they had acknowledged. Order: after `entries`.
    reverted: Mutex<BTreeSet<u64>>,
}

impl std::fmt::Debug for Replicas {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Replicas").finish_non_exhaustive()
    }
}

type ReplicaDbs = HashMap<DbName, ReplicaDb>;

struct Entry {
    hostname: String,
    instance: u64,
    connection: Option<CancellationToken>,
    is_asked_for_pages: bool,
    session_no: u64,
    since: Instant,
    heard_at: Instant,
    round_trip: Option<Duration>,
    dbs: HashMap<DbName, ReplicaDb>,
}

/// One database on one replica.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ReplicaDb {
    /// Its position there, visible and durable: the high-water mark.
    pub acked: Applied,
    /// Why it does not go on there, if so.
    pub stalled: Option<String>,
}

/// One replica.
#[derive(Debug, Clone)]
pub struct ReplicaStatus {
    /// Its identity.
    pub node_id: u64,
    /// Its host name.
    pub hostname: String,
    /// Whether it follows now.
    pub is_connected: bool,
    /// When its stream began. If it does not follow now, when it was last heard from.
    pub since: Instant,
    /// When it was last heard from.
    pub heard_at: Instant,
    /// The shortest round trip of its connection.
    pub round_trip: Option<Duration>,
    /// Its databases.
    pub dbs: HashMap<DbName, ReplicaDb>,
}

/// The identity is in use by another process.
#[derive(Debug, thiserror::Error)]
#[error(
    "node id {node_id:016x} is in use by {hostname:?}: one of the two runs on a copy of the other's data directory"
)]
pub struct NodeIdTaken {
    node_id: u64,
    hostname: String,
}

impl Replicas {
    /// Makes an empty registry, which tells `history` of each replica that comes.
    #[must_use]
    pub fn new(history: Arc<History>) -> Arc<Replicas> {
        Arc::new(Replicas {
            history,
            entries: Mutex::default(),
            listener: OnceLock::new(),
            acks: watch::Sender::new(()),
            changed: Signal::default(),
            closed: CancellationToken::new(),
            newcomer: Newcomer::default(),
            reverted: Mutex::default(),
        })
    }

    /// Sets the listener for acknowledgements. Only the first call counts.
    pub fn set_listener(&self, listener: Arc<dyn AckListener>) {
        let is_first = self.listener.set(listener).is_ok();
        debug_assert!(is_first, "ack listener set twice");
    }

    /// Returns a channel that announces the acknowledgements of all replicas.
    pub(super) fn watch_acks(&self) -> watch::Receiver<()> {
        self.acks.subscribe()
    }

    /// Returns the replicas that have lost acknowledged commits since the last call.
    pub fn take_reverted(&self) -> BTreeSet<u64> {
        std::mem::take(&mut self.reverted.lock())
    }

    /// Lists all replicas, by identity.
    #[must_use]
    pub fn list(&self) -> Vec<ReplicaStatus> {
        self.list_with(Clone::clone)
    }

    /// Lists all replicas with these databases only.
    #[must_use]
    pub fn list_of(&self, names: &[DbName]) -> Vec<ReplicaStatus> {
        self.list_with(|dbs| {
            let found = names.iter().filter_map(|name| dbs.get_key_value(name));
            found.map(|(name, db)| (name.clone(), db.clone())).collect()
        })
    }

    /// Returns the least TXID of a database that the connected replicas have acknowledged.
    #[must_use]
    pub fn least_acked_txid(&self, db: &DbName) -> Option<u64> {
        let entries = self.entries.lock();
        let connected = entries.values().filter(|e| e.connection.is_some());
        (connected.map(|e| e.dbs.get(db).map_or(0, |at| at.acked.pos.txid.0))).min()
    }

    fn list_with(&self, copy: impl Fn(&ReplicaDbs) -> ReplicaDbs) -> Vec<ReplicaStatus> {
        let entries = self.entries.lock();
        let mut list: Vec<ReplicaStatus> = entries
            .iter()
            .map(|(node_id, entry)| ReplicaStatus {
                node_id: *node_id,
                hostname: entry.hostname.clone(),
                is_connected: entry.connection.is_some(),
                since: entry.since,
                heard_at: entry.heard_at,
                round_trip: entry.round_trip,
                dbs: copy(&entry.dbs),
            })
            .collect();
        list.sort_by_key(|r| r.node_id);
        list
    }

    /// Returns the id and the name of each replica, and when it was last heard.
    #[must_use]
    pub fn heard(&self) -> Vec<(u64, String, Instant)> {
        let entries = self.entries.lock();
        (entries
            .iter()
            .map(|(id, e)| (*id, e.hostname.clone(), e.heard_at)))
        .collect()
    }

    /// Returns what each replica has of a database, whether it follows now, and when it was last
    /// heard.
    #[must_use]
    pub fn acked(&self, db: &DbName) -> Vec<(u64, Applied, bool, Instant)> {
        let entries = self.entries.lock();
        let of_entry = |(node_id, e): (&u64, &Entry)| {
            let acked = e.dbs.get(db)?.acked;
            Some((*node_id, acked, e.connection.is_some(), e.heard_at))
        };
        entries.iter().filter_map(of_entry).collect()
    }

    /// Returns the replicas that follow now. Unlike [`list`](Replicas::list), it does not copy an
    /// entry for each database.
    #[must_use]
    pub fn connected(&self) -> BTreeSet<u64> {
        let entries = self.entries.lock();
        let connected = entries.iter().filter(|(_, e)| e.connection.is_some());
        connected.map(|(node_id, _)| *node_id).collect()
    }

    /// Returns how many replicas follow now.
    #[must_use]
    pub fn connected_count(&self) -> usize {
        let entries = self.entries.lock();
        entries.values().filter(|e| e.connection.is_some()).count()
    }

    /// Ends the streams of some replicas with the reason `NEEDS_PAGES`. They connect again.
    pub fn ask_for_pages(&self, mut is_meant: impl FnMut(u64) -> bool) {
        for (node_id, entry) in self.entries.lock().iter_mut() {
            if let Some(connection) = entry.connection.as_ref().filter(|_| is_meant(*node_id)) {
                entry.is_asked_for_pages = true;
                connection.cancel();
            }
        }
    }

    /// Enters a replica; an older connection of the same process is told to end.
    ///
    /// # Errors
    /// [`NodeIdTaken`] while another process with this id was heard within `silence`.
    pub fn enter(
        self: &Arc<Self>,
        node_id: u64,
        instance: u64,
        hostname: &str,
        silence: Duration,
        now: Instant,
    ) -> Result<Registration, NodeIdTaken> {
        self.history.replica_is_here();
        let ended = CancellationToken::new();
        let mut entries = self.entries.lock();
        let mut dbs = HashMap::new();
        let mut session_no = 1;
        if let Some(old) = entries.remove(&node_id) {
            let is_alive = old.connection.is_some() && now - old.heard_at < silence;
            if is_alive && old.instance != instance {
                let hostname = old.hostname.clone();
                entries.insert(node_id, old);
                return Err(NodeIdTaken { node_id, hostname });
            }
            if let Some(connection) = old.connection {
                connection.cancel();
            }
            session_no = old.session_no + 1;
            dbs = old.dbs;
        }
        let entry = Entry {
            hostname: hostname.to_owned(),
            instance,
            connection: Some(ended.clone()),
            is_asked_for_pages: false,
            session_no,
            since: now,
            heard_at: now,
            round_trip: None,
            dbs,
        };
        entries.insert(node_id, entry);
        forget_oldest(&mut entries);
        self.changed.notify();
        Ok(Registration {
            replicas: Arc::clone(self),
            node_id,
            session_no,
            ended,
        })
    }
}

fn forget_oldest(entries: &mut HashMap<u64, Entry>) {
    let mut departed: Vec<(Instant, u64)> = entries
        .iter()
        .filter(|(_, e)| e.connection.is_none())
        .map(|(node_id, e)| (e.since, *node_id))
        .collect();
    departed.sort_unstable();
    let surplus = departed.len().saturating_sub(MAX_DEPARTED);
    for (_, node_id) in &departed[..surplus] {
        entries.remove(node_id);
    }
}

/// A replica's place in the registry for as long as its connection lives.
#[derive(Debug)]
pub struct Registration {
    replicas: Arc<Replicas>,
    node_id: u64,
    session_no: u64,
    /// Fires when the registry ends the stream.
    pub(crate) ended: CancellationToken,
}

impl Registration {
    pub(crate) fn why_ended(&self) -> &'static str {
        let mut is_asked = false;
        self.with(|entry| is_asked = entry.is_asked_for_pages);
        match is_asked {
            true => NEEDS_PAGES,
            false => "a newer connection took over",
        }
    }

    pub(crate) fn heard(&self, now: Instant) {
        self.with(|entry| entry.heard_at = now);
    }

    /// Compares the positions of a new connection with what the replica had on disk before.
    pub(crate) fn greeted(&self, epoch: u64, instance: u64, positions: &[(DbName, Pos)]) {
        if let Some(listener) = self.replicas.listener.get() {
            listener.greeted(self.node_id, epoch, instance);
        }
        self.with(|entry| {
            let went_back = |(db, pos): &(DbName, Pos)| {
                // A replica may begin before its last commit, if that was hidden.
                (entry.dbs.get(db)).is_some_and(|had| had.acked.durable.txid.0 > pos.txid.0 + 1)
            };
            if positions.iter().any(went_back) {
                self.replicas.reverted.lock().insert(self.node_id);
            }
        });
    }

    pub(crate) fn measured(&self, round_trip: Option<Duration>) {
        self.with(|entry| entry.round_trip = round_trip);
    }

    pub(crate) fn acked(&self, epoch: u64, db: &DbName, applied: Applied) {
        self.with(|entry| {
            let slot = entry.dbs.entry(db.clone()).or_default();
            slot.acked = applied;
            slot.stalled = None;
        });
        if let Some(listener) = self.replicas.listener.get() {
            listener.acked(self.node_id, epoch, db, applied);
        }
        self.replicas.acks.send_replace(());
        self.replicas.changed.notify();
    }

    pub(crate) fn sent(&self, db: &DbName, len: u64) {
        if let Some(listener) = self.replicas.listener.get() {
            listener.sent(self.node_id, db, len);
        }
    }

    pub(crate) fn stalled(&self, db: &DbName, why: String) {
        self.with(|entry| entry.dbs.entry(db.clone()).or_default().stalled = Some(why));
    }

    fn with(&self, f: impl FnOnce(&mut Entry)) {
        let mut entries = self.replicas.entries.lock();
        if let Some(entry) = entries
            .get_mut(&self.node_id)
            .filter(|e| e.session_no == self.session_no)
        {
            f(entry);
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let heard_at = |entry: &mut Entry| {
            entry.connection = None;
            entry.since = entry.heard_at;
        };
        self.with(heard_at);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SILENCE: Duration = Duration::from_secs(5);

    #[test]
    fn same_process_replaces_other_process_is_refused_until_silent() {
        let replicas = Replicas::new(Arc::new(litefs_base::history::History::new(None, None)));
        let now = Instant::now();
        let first = replicas.enter(7, 1, "a", SILENCE, now).unwrap();
        let err = replicas.enter(7, 2, "b", SILENCE, now).unwrap_err();
        assert!(err.to_string().contains("in use by \"a\""), "{err}");

        let again = replicas.enter(7, 1, "a", SILENCE, now).unwrap();
        assert!(first.ended.is_cancelled() && !again.ended.is_cancelled());
        drop(first);
        assert_eq!(
            replicas.connected_count(),
            1,
            "the old one does not remove the new one"
        );

        let later = now + SILENCE;
        again.heard(now + Duration::from_secs(1));
        assert!(replicas.enter(7, 2, "b", SILENCE, later).is_err());
        let other = replicas
            .enter(7, 2, "b", SILENCE, later + Duration::from_secs(1))
            .unwrap();
        assert!(again.ended.is_cancelled());
        drop(other);
        assert_eq!(replicas.connected_count(), 0);
        assert_eq!(replicas.list().len(), 1, "still listed");
    }

    #[test]
    fn acks_are_kept_per_database() {
        let replicas = Replicas::new(Arc::new(litefs_base::history::History::new(None, None)));
        let db: DbName = "a".parse().unwrap();
        let place = replicas.enter(7, 1, "a", SILENCE, Instant::now()).unwrap();
        place.stalled(&db, "disk full".to_owned());
        assert!(replicas.list()[0].dbs[&db].stalled.is_some());
        place.acked(1, &db, Applied::default());
        assert_eq!(replicas.list()[0].dbs[&db], ReplicaDb::default());
        assert_eq!(replicas.acked(&db).len(), 1);
    }
}
