//! The ports through which the proxy reaches its node. No call blocks unless it says so.

use std::sync::Arc;

use futures_util::future::BoxFuture;

use super::token::DbProgress;
use litefs_base::illness::Condition;
pub use litefs_base::output::{Confirming, InFlight, Marking, WriteAttempts};
use litefs_base::{Changes, DbName};
pub use litefs_protocol::admission::Service;
use litefs_rpc::early;

/// Where writes go, as this node knows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Primary {
    /// This node takes them.
    Here,
    /// The node whose API is at this address does, or did when it was last heard of.
    At(String),
    /// Nobody is known to.
    Unknown,
}

/// The facts about this node that never change.
#[derive(Debug, Clone, Default)]
pub struct Identity {
    /// Its id in the cluster.
    pub id: u64,
    /// `lease.hostname`.
    pub hostname: String,
    /// `lease.region`, which may be empty.
    pub region: String,
    /// Whether its programs can write while it is a replica (`write-forwarding: sqlite`).
    pub forwards_writes: bool,
    /// Where it stores the table of pages.
    pub pages_file: std::path::PathBuf,
    /// Where it stores the hosts of visitors.
    pub hosts_file: std::path::PathBuf,
}

/// What a node's release means for its health.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Readiness {
    /// Its own program decides.
    Own,
    /// It forwards all requests until a rollout replaces it.
    Excused,
    /// It is not ready, for this reason.
    Not(String),
}

/// New loans wait until this is dropped.
pub type LoanPause = Box<dyn Send + Sync>;

/// What somebody waits for.
pub type Waiting = BoxFuture<'static, ()>;

/// All ports of a node. A part of the proxy that needs only one takes that one.
pub struct NodePorts {
    pub(super) cluster: Arc<dyn ClusterPort>,
    pub(super) requests: Arc<dyn RequestPort>,
    pub(super) health: Arc<dyn HealthPort>,
    pub(super) databases: Arc<dyn DatabasePort>,
    pub(super) gate: Arc<dyn GatePort>,
}

impl NodePorts {
    /// Takes all ports from one implementation.
    pub fn of(
        node: &Arc<impl ClusterPort + RequestPort + HealthPort + DatabasePort + GatePort>,
    ) -> Arc<NodePorts> {
        Arc::new(NodePorts {
            cluster: node.clone(),
            requests: node.clone(),
            health: node.clone(),
            databases: node.clone(),
            gate: node.clone(),
        })
    }
}

/// Tells who the members are, and which of them takes writes.
pub trait ClusterPort: Send + Sync + 'static {
    /// Says who this node is.
    fn identity(&self) -> Identity;
    /// Identity of the cluster, once it is known.
    fn cluster_id(&self) -> Option<String>;
    /// The address of a member of the cluster.
    fn url_of(&self, id: u64) -> Option<String>;
    /// Addresses of the other nodes that may become the primary.
    fn voter_urls(&self) -> Vec<String>;
    /// Where writes go.
    fn primary(&self) -> Primary;
    /// Host name of the primary, if it is another node and known.
    fn primary_hostname(&self) -> Option<String>;
    /// Whether this node was elected, and does not take writes yet.
    fn is_taking_over(&self) -> bool;
    /// Ends when another node may have become primary, since the call.
    fn primary_changed(&self) -> Waiting;
    /// The epoch in which this node is primary at this moment: nobody else can have been since it
    /// began.
    fn leased_epoch(&self) -> Option<u64>;
    /// Says whether this node has the lease, or needs none. After a sign that the machine was
    /// paused, it waits until a majority confirms the lease, or the lease ends (INV-LEASE-4).
    fn confirm_lease(&self) -> BoxFuture<'_, bool>;
    /// Returns this primary's epoch, if a majority confirms after the call that none is newer.
    fn confirm_epoch(&self) -> BoxFuture<'_, Option<u64>>;
}

/// Admits requests to the program, and counts the program's writes.
pub trait RequestPort: Send + Sync + 'static {
    /// Returns the memory of the node's clients.
    fn budget(&self) -> Arc<litefs_net::memory_budget::MemoryBudget>;
    /// Announces a request to the program, if the node waits for it before a handoff or a stop.
    /// Call it before [`primary`](ClusterPort::primary).
    fn begin_request(&self, is_write: bool, method: &hyper::Method) -> Option<InFlight>;
    /// On the primary: waits a few seconds at most until lent databases are back. `target` is the
    /// request's path with its query.
    fn take_turn(&self, method: &hyper::Method, target: &str) -> BoxFuture<'_, LoanPause>;
    /// On the primary: counts a request by the region of its entry. It counts again each minute,
    /// for as long as the result lives.
    fn count_entry(&self, region: &str, is_write: bool) -> Option<Arc<()>>;
    /// Counts the captured commits of programs on this node.
    fn commit_count(&self) -> u64;
    /// Returns the attempts up to this moment.
    fn write_attempts(&self) -> WriteAttempts;
    /// Returns whether this node has borrowed one of the program's databases.
    fn is_borrowing(&self) -> bool;
}

/// Tells whether this node and its release can serve clients.
pub trait HealthPort: Send + Sync + 'static {
    /// Says which requests this node's program gets, because of its release.
    fn service(&self) -> Service;
    /// Returns the cache generation of the primary that this node follows now. It changes with the
    /// primary, with the releases, and with each restore or import.
    fn cache_generation(&self) -> Option<u64> {
        None
    }
    /// Returns how long ago a deploy last began or ended.
    fn deploy_age(&self) -> std::time::Duration;
    /// Says what the release means for this node's health.
    fn readiness(&self) -> Readiness;
    /// How far this node is behind, in milliseconds; nothing before it was level once.
    fn lag_ms(&self) -> Option<i64>;
    /// Whether this node has had everything that its primary had, since its start.
    fn has_caught_up(&self) -> bool;
    /// Returns whether this node is a candidate that the primary has yet to make a member.
    fn awaits_vote(&self) -> bool;
    /// Says what the cluster has yet to do for this node's start, such as to reach it.
    fn unfinished_start(&self) -> Option<&'static str> {
        None
    }
    /// Returns this node's illness, its held output, and whether it drains.
    fn condition(&self) -> &Condition;
}

/// Tells the positions of this node's databases.
pub trait DatabasePort: Send + Sync + 'static {
    /// Databases that there are.
    fn databases(&self) -> Vec<DbName>;
    /// Returns the databases for which [`is_captured`](Self::is_captured) or
    /// [`is_seen`](Self::is_seen) may be false. Idle databases cost nothing.
    fn in_use(&self) -> Vec<DbName>;
    /// Where a database is; nothing if it is not there.
    fn progress(&self, db: &DbName) -> Option<DbProgress>;
    /// The newest position that a program here can have seen. It is ahead of
    /// [`progress`](Self::progress) while a replica applies a transaction.
    fn newest_visible(&self, db: &DbName) -> Option<DbProgress>;
    /// Whether this node replicates ordinary files. Their database is in each token then.
    fn has_files(&self) -> bool;
    /// Whether programs see the files of a transaction that their database has here.
    fn shows_files(&self, txid: litefs_ltx::Txid) -> bool;
    /// Whether a database could come to be here.
    fn may_come(&self, db: &DbName) -> bool;
    /// Whether it is plain that the progress of a database is that of its last commit here.
    fn is_captured(&self, db: &DbName) -> bool;
    /// Makes the progress of a database that of its last commit here. Blocks.
    fn capture(&self, db: &DbName);
    /// Whether programs here see all that the progress of a database has. A primary's commit waits
    /// for other nodes first, which may show it already; and if it is cut off from them, until it
    /// is back.
    fn is_seen(&self, db: &DbName) -> bool;
    /// Tells of databases that move.
    fn changes(&self) -> Changes;
    /// Tells of databases whose [`newest_visible`](Self::newest_visible) moves before that.
    fn arrivals(&self) -> Changes;
}

/// Tells when the output of programs may leave, with `durability: gated`.
pub trait GatePort: Send + Sync + 'static {
    /// Returns whether any database is gated.
    fn is_gating(&self) -> bool;
    /// Returns whether a database is gated. A mark captures its commits.
    fn is_gated(&self, db: &DbName) -> bool;
    /// Begins to mark all that programs can have seen of the gated databases. Returns nothing if
    /// that is confirmed.
    fn mark(&self) -> Option<Marking>;
    /// The same for output that goes to a voter, which can wait for the mark itself.
    fn mark_for_voter(&self) -> Option<early::Taking> {
        self.mark().map(early::held_here)
    }
    /// Returns the wait for the primary's marks, if this node is such a voter.
    fn holder(&self) -> Option<early::Holder> {
        None
    }
    /// Returns a wait for the replicated files that programs have opened since a moment, and are
    /// about to close (INV-FILES-14).
    fn late_closes(&self, _since: std::time::Instant) -> Option<Waiting> {
        None
    }
    /// Returns the history number. It changes when the node loses a commit that programs could see.
    fn history(&self) -> u64;
    /// Returns a time after the last write to a gated database that could not be captured. No mark
    /// covers such a write.
    fn uncaptured_at(&self) -> Option<std::time::Instant>;
    /// Returns a gated database that has such writes now.
    fn uncaptured(&self) -> Option<DbName>;
    /// Returns whether a gated database has commits behind a damaged one, which it will lose.
    fn is_bound_to_lose(&self) -> bool {
        false
    }
    /// Returns whether a deploy keeps commits from the other nodes until its release has passed.
    fn is_withholding(&self) -> bool {
        false
    }
    /// Learns that a call of a program has waited for a confirmation.
    fn note_call(&self, _program: &str, _waited: std::time::Duration) {}
    /// Returns whether the program may remember a lost commit, and is about to restart.
    fn is_program_outdated(&self) -> bool;
    /// Returns how much longer than usual a mark may take now, because a snapshot may be on its
    /// way.
    fn snapshot_time(&self) -> std::time::Duration;
}

/// Ends once the primary is another node than the one at `url`.
pub(super) async fn replaced(node: &dyn ClusterPort, url: &str) {
    loop {
        let changed = node.primary_changed();
        match node.primary() {
            Primary::Here => return,
            Primary::At(other) if other != url => return,
            _ => changed.await,
        }
    }
}
