//! This node's membership in its cluster, and its lease.
//!
//! This is the lowest part of a node that elects its primary. It knows none of the others.
//! `tasks` lists the parts, and connects them. The vote itself is in `consensus::campaign`, and
//! `election_loop` acts on its result.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use litefs_consensus::{Cluster, Lease, Member, NodeId, View};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::peers::Peers;
use crate::ports::Ports;
use crate::quorum::Quorum;
use litefs_base::timeouts::ADMISSION;
use litefs_config::{Resolved, Role};
use litefs_protocol::voter_selection::Standing;
use litefs_rpc::cluster::{FenceRequest, Peer, show_id};
use litefs_store::admission::Fitness;
use litefs_stream::replicas::Replicas;

/// How often the loops check for work without being woken.
pub(super) const LOOK: Duration = Duration::from_millis(100);
pub(super) const POLL: Duration = Duration::from_millis(1);

/// This node as a member of its cluster.
pub struct Election {
    pub cluster: Cluster,
    pub me: Member,

    role: Role,
    pub(crate) ports: Arc<Ports>,
    pub peers: Peers,
    pub quorum: Arc<Quorum>,
    /// Announces the epoch each time that this node opens writes.
    pub opened: watch::Sender<u64>,
    is_leaving: AtomicBool,
    pub(crate) is_outsider: AtomicBool,
    /// The addresses of the voters, as the primary last listed them.
    listed_voters: Mutex<Vec<String>>,
    /// The warnings of `membership::neighbours`. A leaf lock.
    pub(crate) rivals: Mutex<Vec<String>>,
    pub(crate) start: Start,
}

/// The steps that a node takes before it is ready.
pub(crate) struct Start {
    /// A leaf lock.
    admission: Mutex<Admission>,
    /// A leaf lock.
    pub(crate) arrival: Mutex<Arrival>,
    /// A majority has reached this node, or none needs to.
    pub(crate) is_reached: AtomicBool,
}

/// How far a node's start is, if it has entries with `if-primary` (`handoff::placement`).
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Arrival {
    Starting,
    /// It could serve as the primary, and gets the role now if it ranks higher.
    Due,
    Over,
}

/// How far a new candidate is on its way to a seat.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Admission {
    CatchingUp,
    /// It has been caught up since then.
    Waiting(Instant),
    Over,
}

impl Election {
    /// Connects Raft to this node. From now on commits wait as their durability demands.
    pub(super) fn new(
        cluster: &Cluster,
        config: &Resolved,
        ports: &Arc<Ports>,
        peers: &Peers,
        replicas: &Replicas,
    ) -> Arc<Election> {
        let quorum = Quorum::new(ports, cluster.clone(), config);
        replicas.set_listener(quorum.clone());
        let _ = ports.node.hooks.commit_wait.set(quorum.clone());
        if ports.node.role.was_primary.load(Ordering::Acquire) {
            // Programs may have committed before the marker of a gate was on disk.
            ports.switch_gates_on();
        }
        let follows_role = config.exec.iter().any(|command| command.if_primary);
        let wants_vote = matches!(config.lease.role, Role::Candidate | Role::Witness);
        Arc::new(Election {
            cluster: cluster.clone(),
            me: member_of(config),
            role: config.lease.role,
            ports: ports.clone(),
            peers: peers.clone(),
            quorum,
            opened: watch::Sender::new(0),
            is_leaving: AtomicBool::new(false),
            is_outsider: AtomicBool::new(false),
            listed_voters: Mutex::new(ports.data_dir.voters()),
            rivals: Mutex::default(),
            start: Start {
                admission: Mutex::new(match config.lease.role {
                    Role::Candidate if !cluster.is_initialized() => Admission::CatchingUp,
                    _ => Admission::Over,
                }),
                arrival: Mutex::new(match config.lease.role {
                    Role::Candidate if follows_role => Arrival::Starting,
                    _ => Arrival::Over,
                }),
                is_reached: AtomicBool::new(!wants_vote),
            },
        })
    }

    /// Returns Raft's view, with each member at the address where this node has met it.
    pub fn view_with_addresses(&self) -> View {
        self.peers.with_addresses(self.cluster.view())
    }

    /// Returns whether this node has shown that it is no copy (INV-COPY-1).
    pub(super) fn is_settled(&self) -> bool {
        self.peers.is_settled.load(Ordering::Acquire)
    }

    pub fn node_id(&self) -> NodeId {
        self.ports.node.node_id
    }

    /// Returns a member's host name for the log, or the id of a node that is no member.
    pub(super) fn name_of(&self, id: NodeId) -> String {
        let view = self.cluster.view();
        (view.member(id)).map_or_else(|| show_id(id), |member| member.hostname.clone())
    }

    /// Returns whether this node votes, and stores no databases.
    pub fn is_witness(&self) -> bool {
        self.role == Role::Witness
    }

    /// Returns whether this node has been told to stop.
    pub fn is_leaving(&self) -> bool {
        self.is_leaving.load(Ordering::Acquire)
    }

    /// Has the primary give this node no vote and no role any more.
    pub fn begin_leaving(&self) {
        self.is_leaving.store(true, Ordering::Release);
    }

    /// Returns whether this node may be the primary.
    pub(super) fn is_candidate(&self) -> bool {
        self.role == Role::Candidate
    }

    pub(super) fn wants_vote(&self) -> bool {
        self.is_candidate() || self.is_witness()
    }

    /// Returns whether this node is a new candidate that has caught up, and whose admission still
    /// changes the members. A node that is refused for long can serve its users all the same.
    pub fn awaits_vote(&self) -> bool {
        if *self.start.admission.lock() == Admission::Over {
            return false;
        }
        // The votes move only once its release has served.
        let is_ready = *self.ports.ready.borrow()
            && !self.ports.node.is_primary()
            && self.ports.candidacy().standing != Standing::Untried;
        let mut admission = self.start.admission.lock();
        if *admission == Admission::CatchingUp && is_ready {
            *admission = Admission::Waiting(Instant::now());
        }
        matches!(*admission, Admission::Waiting(since) if is_ready && since.elapsed() < ADMISSION)
    }

    /// Returns whether a majority has reached this node since its start. Its own connections prove
    /// nothing, because a DNS cache may still give the others its former address.
    pub fn is_reached(&self) -> bool {
        let is_reached = &self.start.is_reached;
        if !is_reached.load(Ordering::Acquire)
            && self.cluster.noticed().was_reached(&self.cluster.view())
        {
            is_reached.store(true, Ordering::Release);
        }
        is_reached.load(Ordering::Acquire)
    }

    /// Says why a platform must not go on to the next machine, although this replica has caught up.
    pub fn unfinished_start(&self) -> Option<&'static str> {
        if !*self.ports.ready.borrow() || self.ports.node.is_primary() {
            None
        } else if !self.is_reached() {
            Some("no majority of the voters has reached this node at lease.advertise-url")
        } else if self.wants_vote()
            && *self.opened.borrow() == 0
            && !self.cluster.noticed().was_led()
        {
            // Without the next machine, the primary would have no majority.
            Some("the primary has not reached this node at lease.advertise-url")
        } else {
            self.awaits_role()
                .then_some("this node is about to become the primary")
        }
    }

    fn awaits_role(&self) -> bool {
        if *self.start.arrival.lock() == Arrival::Over
            || self.ports.candidacy().fitness < Fitness::Booting
        {
            return false;
        }
        let View {
            leader,
            state,
            node_id,
            ..
        } = self.cluster.view();
        // In the handoff no node leads, and then this one does before it has taken over.
        leader.is_none_or(|(id, leader)| {
            id == node_id || state.preference(&leader) < state.preference(&self.me)
        })
    }

    /// Notes that the change of the members which has admitted this node is complete.
    pub(crate) fn note_seated(&self) {
        *self.start.admission.lock() = Admission::Over;
    }

    /// Returns what an operator must know of other clusters and other primaries.
    pub fn rivals(&self) -> Vec<String> {
        self.rivals.lock().clone()
    }

    pub(super) fn is_primary_in(&self, epoch: u64) -> bool {
        self.ports.primary_epoch() == Some(epoch)
    }

    /// Returns the lease under which this node may take over, or go on as the primary.
    pub fn lease(&self) -> Option<Lease> {
        let lease = self.cluster.lease()?;
        let seen = *self.ports.epochs.seen.read();
        let state = self.ports.node.role.now();
        state.leased_epoch(Some(lease.epoch), seen).map(|_| lease)
    }

    /// Returns the epoch of that lease.
    pub fn epoch_of_lease(&self) -> Option<u64> {
        self.lease().map(|lease| lease.epoch)
    }

    /// Returns whether this node is no member any more, which makes its view of Raft outdated.
    pub fn is_outsider(&self) -> bool {
        self.is_outsider.load(Ordering::Acquire)
    }

    /// Returns whether Raft tells this node nothing, because it is no member.
    pub(super) fn is_without_raft(&self, view: &View) -> bool {
        self.is_outsider() || view.voters.is_empty()
    }

    /// Keeps the voters that the primary lists, also across restarts.
    ///
    /// # Errors
    /// The disk fails. The addresses count all the same until the node stops.
    pub(super) async fn remember_voters(&self, mut urls: Vec<String>) -> anyhow::Result<()> {
        urls.retain(|url| !url.is_empty());
        if std::mem::replace(&mut *self.listed_voters.lock(), urls.clone()) == urls {
            return Ok(());
        }
        let data_dir = self.ports.data_dir.clone();
        tokio::task::spawn_blocking(move || data_dir.set_voters(&urls)).await?
    }

    /// Returns the addresses of the other voters. Each of them may be the next primary.
    pub fn voter_urls(&self) -> Vec<String> {
        let view = self.view_with_addresses();
        let mut urls = match self.is_without_raft(&view) {
            true => self.listed_voters.lock().clone(),
            false => view.voters.into_values().map(|voter| voter.url).collect(),
        };
        urls.retain(|url| !url.is_empty() && *url != self.me.url && self.is_settled());
        urls
    }

    /// Asks the other voters. Returns those that do not answer as themselves, each with the reason.
    pub async fn unreached_voters(&self, view: &View) -> BTreeMap<NodeId, String> {
        let others = view.voters.iter().filter(|(id, _)| **id != self.node_id());
        let asked = others.map(|(id, member)| async move {
            match self.peers.overview(&member.url).await {
                Ok(it) if it.node.id == show_id(*id) => None,
                Ok(_) => Some((*id, "another node has its address".to_owned())),
                Err(error) => Some((*id, format!("{error:#}"))),
            }
        });
        let answers = futures_util::future::join_all(asked).await;
        answers.into_iter().flatten().collect()
    }

    pub(super) fn request(&self, epoch: u64) -> FenceRequest {
        FenceRequest {
            cluster_id: self.ports.cluster_id().unwrap_or_default(),
            epoch,
            node: show_id(self.node_id()),
        }
    }
}

/// Describes this node to the others.
pub(super) fn member_of(config: &Resolved) -> Member {
    Member {
        hostname: config.lease.hostname.clone(),
        url: config.lease.advertise_url.to_string(),
        region: config.lease.election.region.clone(),
        priority: config.lease.election.priority,
    }
}

pub fn peer(id: NodeId, member: &Member) -> Peer {
    Peer {
        id: show_id(id),
        hostname: member.hostname.clone(),
        url: member.url.clone(),
        region: member.region.clone(),
        priority: member.priority,
    }
}

/// Converts Raft members into the `Peer` values that the API returns.
pub fn peers_of(members: &BTreeMap<NodeId, Member>) -> Vec<Peer> {
    members.iter().map(|(id, m)| peer(*id, m)).collect()
}
