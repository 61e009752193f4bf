//! Until when this node may act as the leader.
//!
//! Each vote and each answered heartbeat grants a lease, which runs from when the request was
//! sent. The response may come at any time. The leader may act while a majority's grants last, its
//! own included. Each of those voters began its promise later, and keeps it longer. A new leader
//! needs the vote of one of them (INV-LEASE-1). The leader itself gives no vote while it has a
//! lease, and gives the lease up for good before it votes.
//!
//! A lease is about time only: it is valid whatever this node learned meanwhile, and it is still
//! valid if this node's view of the cluster is late. The monotonic clock stands still while a
//! machine is suspended, others do not: after a suspension only requests sent since then count.
//! A transfer lets others vote early. So it ends the lease of its epoch before any other node is
//! told (INV-LEASE-3).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use litefs_mutation::mutated;
use openraft::ServerState;
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::member::NodeId;
use crate::pause::Pauses;
use crate::raft::{Metrics, RaftInstant, TypeConfig, term_of};
use crate::runtime;
use crate::timing::DEFAULT_LEASE;

/// Differences between two clocks that are read one after the other.
const CLOCK_NOISE: Duration = Duration::from_millis(1);

/// The right to act as the leader of an epoch, until a moment of the monotonic clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lease {
    /// The term of this leader; no other node leads in it.
    pub epoch: u64,
    /// When the right ends, unless it is renewed. Compare it with the clock right before acting on it.
    pub until: Instant,
    /// False from a sign that the machine was paused until a majority answers again. Another node
    /// may lead meanwhile. See [`Cluster::checked_lease`](crate::Cluster::checked_lease).
    pub is_confirmed: bool,
}

/// One member's part of a lease.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Grant {
    /// When the request was sent.
    pub(crate) sent: RaftInstant,
    pub(crate) lease: Duration,
}

/// What decides about leases besides Raft's own state.
#[derive(Debug)]
pub(crate) struct Leases {
    node_id: NodeId,
    /// An epoch, and the latest grant of each member in it. Order: before `suspended` and `pauses`.
    grants: Mutex<(u64, BTreeMap<NodeId, Grant>)>,
    /// The last epoch in which this node has given up its lease.
    surrendered: watch::Sender<u64>,
    /// How long the machine was suspended as far as is known, and when that was noticed last.
    suspended: Mutex<(Duration, Option<RaftInstant>)>,
    pub(crate) pauses: Pauses,
}

impl Leases {
    pub(crate) fn new(node_id: NodeId) -> Leases {
        Leases {
            node_id,
            grants: Mutex::default(),
            surrendered: watch::Sender::new(0),
            suspended: Mutex::new((runtime::suspended(), None)),
            pauses: Pauses::new(),
        }
    }

    /// Notes a member's response. Responses may come in any order.
    pub(crate) fn granted(&self, epoch: u64, by: NodeId, mut grant: Grant) {
        if mutated!(LeaseTooLong) {
            grant.lease = grant.lease * 3 / 2;
        }
        if mutated!(LeaseFromAnswer) {
            grant.sent = TypeConfig::now();
        }
        let mut grants = self.grants.lock();
        if epoch > grants.0 {
            *grants = (epoch, BTreeMap::new());
        }
        if epoch == grants.0 && grants.1.get(&by).is_none_or(|old| old.sent <= grant.sent) {
            grants.1.insert(by, grant);
        }
    }

    /// Returns a member's latest grant in an epoch.
    pub(crate) fn grant_of(&self, epoch: u64, id: NodeId) -> Option<Grant> {
        let grants = self.grants.lock();
        grants.1.get(&id).copied().filter(|_| grants.0 == epoch)
    }

    /// Ends the lease of an epoch, and of all earlier ones, for good.
    pub(crate) fn surrender(&self, epoch: u64) {
        self.surrendered.send_if_modified(|last| {
            let is_new = *last < epoch;
            *last = epoch.max(*last);
            is_new
        });
    }

    pub(crate) fn watch_surrendered(&self) -> watch::Receiver<u64> {
        self.surrendered.subscribe()
    }

    /// Returns the epoch that this node has won, unless it has given that up.
    pub(crate) fn won(&self, metrics: &Metrics) -> Option<u64> {
        let epoch = metrics.current_term;
        let leads = metrics.state == ServerState::Leader
            && metrics.running_state.is_ok()
            && metrics.current_leader == Some(self.node_id);
        (leads && *self.surrendered.borrow() < epoch).then_some(epoch)
    }

    /// Returns the epoch in which this node leads and knows all that was committed before it.
    pub(crate) fn leading(&self, metrics: &Metrics) -> Option<u64> {
        let (epoch, applied) = (self.won(metrics)?, metrics.last_applied.as_ref()?);
        // The first entry of a leader's own term commits what its predecessors left. If they left
        // nothing open, the leader need not wait a round trip for it. A lone voter waits, because
        // only that entry shows that its vote is on disk.
        let is_all_committed = metrics.last_log_index == Some(applied.index() + 1)
            && !self.is_only_voter(metrics)
            || mutated!(LeadsBeforeCommit);
        (term_of(applied) == epoch || is_all_committed).then_some(epoch)
    }

    /// Each request asks this several times, and openraft's `voter_ids` would build a set.
    pub(crate) fn is_only_voter(&self, metrics: &Metrics) -> bool {
        let sets = metrics.membership_config.membership().get_joint_config();
        !sets.is_empty() && (sets.iter()).all(|set| set.len() == 1 && set.contains(&self.node_id))
    }

    /// Returns when a suspension of the machine was noticed last.
    fn noticed_suspension(&self) -> Option<RaftInstant> {
        let mut known = self.suspended.lock();
        let suspended = runtime::suspended();
        if suspended > known.0 + CLOCK_NOISE && !mutated!(IgnoresSuspension) {
            *known = (suspended, Some(TypeConfig::now()));
        }
        known.1
    }

    /// Returns the latest moment that the grants of a majority reach, in each set of voters. This
    /// node is part of any majority. `None` if there is none, or if it needs no other node.
    fn majority(
        &self,
        metrics: &Metrics,
        moment_of: impl Fn(&Grant) -> Option<RaftInstant>,
    ) -> Option<RaftInstant> {
        let grants = self.grants.lock();
        if grants.0 != metrics.current_term {
            return None;
        }
        let mut earliest = None;
        for set in metrics.membership_config.membership().get_joint_config() {
            let needed_count = set.len() / 2 + 1 - usize::from(set.contains(&self.node_id));
            if needed_count > 0 {
                let of = |id| moment_of(grants.1.get(id)?);
                let mut moments: Vec<RaftInstant> = set.iter().filter_map(of).collect();
                moments.sort_unstable();
                let moment = moments[moments.len().checked_sub(needed_count)?];
                earliest = Some(moment.min(earliest.unwrap_or(moment)));
            }
        }
        earliest
    }

    /// Returns when the latest requests were sent that a majority has answered.
    pub(crate) fn renewed_at(&self, metrics: &Metrics) -> Option<RaftInstant> {
        self.majority(metrics, |grant| Some(grant.sent))
    }

    /// Says whether this node has won its epoch, and no other node can be elected now.
    pub(crate) fn is_backed(&self, metrics: &Metrics) -> bool {
        self.won(metrics).is_some() && self.left(metrics).is_some()
    }

    /// Returns how long the grants of a majority still last, and whether they are confirmed.
    fn left(&self, metrics: &Metrics) -> Option<(Duration, bool)> {
        // No other node can be elected while this one is the only voter. The metrics may not show
        // a second voter yet, but voters are added one at a time, and a second needs this one's
        // vote.
        if self.is_only_voter(metrics) {
            return Some((DEFAULT_LEASE, true));
        }
        let suspension = self.noticed_suspension();
        let until = self.majority(metrics, |grant| {
            let lease = self.pauses.shorten(grant.sent, grant.lease);
            (Some(grant.sent) > suspension).then(|| grant.sent + lease)
        })?;
        // INV-LEASE-4
        let is_confirmed =
            (self.pauses.last_jump()).is_none_or(|at| self.renewed_at(metrics) > Some(at));
        let now = TypeConfig::now();
        (now < until).then(|| (until - now, is_confirmed))
    }

    /// Returns the lease as of now.
    pub(crate) fn current(&self, metrics: &Metrics) -> Option<Lease> {
        let epoch = self.leading(metrics)?;
        let now = runtime::now();
        let (left, is_confirmed) = self.left(metrics)?;
        Some(Lease {
            epoch,
            until: now + left,
            is_confirmed,
        })
    }
}
