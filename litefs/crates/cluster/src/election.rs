//! Acts on the result of each election: the node takes over, steps down, or follows.
//!
//! ```text
//! elected ─▶ fence a quorum, collect positions ─▶ fetch newer data ─▶ grant writes ─▶ announce
//! lease over, or a higher epoch seen ─▶ revoke writes from all programs
//! lease back in the same epoch ─▶ grant writes ─▶ announce
//! another node leads ─▶ follow it
//! ```
//! `takeover`, `fence`, `lease_guard` and `handoff` have the steps.
//!
//! INV-ELECT-3: a node votes only after it has caught up with the primary on disk (`voters`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use consensus::{Cluster, Lease, Member, NodeId, View};
use ltx::Pos;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::fence::read_reply;
use super::identity::Identity;
use super::peers::Peers;
use super::placement::Holds;
use super::ports::Ports;
use super::quorum::Quorum;
use super::roles::Roles;
use super::roster::Roster;
use super::takeover::EarlyFences;
use super::witness;
use litefs_api::cluster::{FenceRequest, Peer, show_id};
use litefs_api::{MetricKind, MetricsText};
use litefs_base::DbName;
use litefs_base::timeouts::ADMISSION;
use litefs_config::{Resolved, Role};
use litefs_db::Db;
use litefs_decide::takeover::Takeover;
use litefs_decide::timing::{FENCE_PATIENCE, RETRY};
use litefs_decide::witness::may_change_voters;
use litefs_decide::{epochs, members};
use litefs_replication::replicas::Replicas;

/// How often the loops check for work without being woken.
pub(super) const LOOK: Duration = Duration::from_millis(100);
/// How long future voters may take to catch up.
const CATCH_UP: Duration = Duration::from_secs(2);
pub(super) const POLL: Duration = Duration::from_millis(1);

/// This node's part in elections.
pub struct Election {
    pub cluster: Cluster,
    pub me: Member,
    role: Role,
    pub(super) roster: Roster,
    pub roles: Arc<Roles>,
    pub ports: Arc<Ports>,
    pub peers: Peers,
    pub replicas: Arc<Replicas>,
    pub quorum: Arc<Quorum>,
    /// The address of the node that the receiver follows.
    pub target: watch::Sender<Option<String>>,
    /// The last epoch in which this node gave its role away, or began to.
    given_up: AtomicU64,
    /// The commands that need the role on this node.
    pub(super) holds: Holds,
    /// Announces the epoch each time that this node opens writes.
    pub opened: watch::Sender<u64>,
    /// The addresses of the voters, as the primary last listed them.
    listed_voters: Mutex<Vec<String>>,
    /// Allows one change of the voters at a time. Order: after `review`.
    changing_voters: tokio::sync::Mutex<()>,
}

impl Election {
    /// Connects Raft to this node. From now on commits wait as their durability demands.
    pub(super) fn new(
        cluster: Cluster,
        config: &Resolved,
        identity: Identity,
        roles: Arc<Roles>,
        peers: Peers,
        replicas: Arc<Replicas>,
        target: watch::Sender<Option<String>>,
    ) -> Arc<Election> {
        let ports = roles.ports.clone();
        let quorum = Quorum::new(&ports, cluster.clone());
        replicas.set_listener(quorum.clone());
        let _ = ports.node.hooks.commit_wait.set(quorum.clone());
        if ports.node.role.was_primary.load(Ordering::Acquire) {
            // Programs may have committed before the marker of a gate was on disk.
            ports.switch_gates_on();
        }
        let listed_voters = Mutex::new(ports.data_dir.voters());
        Arc::new(Election {
            cluster,
            me: member_of(config),
            role: config.lease.role,
            roster: Roster::new(config, identity),
            roles,
            ports,
            peers,
            replicas,
            quorum,
            target,
            given_up: AtomicU64::new(0),
            holds: Holds::default(),
            opened: watch::Sender::new(0),
            listed_voters,
            changing_voters: tokio::sync::Mutex::new(()),
        })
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
        self.roster.identity.is_leaving()
    }

    /// Returns whether this node may be the primary.
    pub(super) fn is_candidate(&self) -> bool {
        self.role == Role::Candidate
    }

    pub(super) fn wants_vote(&self) -> bool {
        self.is_candidate() || self.is_witness()
    }

    /// Returns whether this node is a candidate that has caught up, and is about to become a
    /// member. A node that is refused for long can serve its users all the same.
    pub fn awaits_vote(&self) -> bool {
        let is_new = self.is_candidate() && !self.cluster.is_initialized();
        is_new
            && *self.ports.ready.borrow()
            && self.roster.ready_at.get_or_init(Instant::now).elapsed() < ADMISSION
    }

    /// Returns what an operator must know of other clusters and other primaries.
    pub fn rivals(&self) -> Vec<String> {
        self.roster.rivals.lock().clone()
    }

    /// Returns why this node has stopped by itself, and what to do.
    pub fn barred(&self) -> Option<String> {
        self.roster.identity.barred()
    }

    pub(super) fn is_primary_in(&self, epoch: u64) -> bool {
        self.ports.primary_epoch() == Some(epoch)
    }

    /// Returns the lease under which this node may take writes.
    pub fn lease(&self) -> Option<Lease> {
        let lease = self.cluster.lease()?;
        let seen = *self.ports.epochs.seen.read();
        let given_up = self.given_up.load(Ordering::Acquire);
        epochs::leased_epoch(Some(lease.epoch), given_up, seen).map(|_| lease)
    }

    /// Returns the epoch in which this node may take writes. The caller passes `seen` because it
    /// holds `Epochs::seen`: a second read lock could deadlock behind a waiting writer.
    pub(super) fn leased_epoch(&self, seen: u64) -> Option<u64> {
        let lease = self.cluster.lease().map(|lease| lease.epoch);
        epochs::leased_epoch(lease, self.given_up.load(Ordering::Acquire), seen)
    }

    /// Returns that epoch only once writes are open.
    pub fn open_epoch(&self, seen: u64) -> Option<u64> {
        self.leased_epoch(seen)
            .filter(|epoch| self.is_primary_in(*epoch))
    }

    /// Adds the metrics of the lease, the members and pending commits. Blocks for a moment.
    pub fn metrics(&self, text: &mut MetricsText) {
        let left = self.lease().map_or(0.0, |lease| {
            let left = lease.until.saturating_duration_since(Instant::now());
            left.as_secs_f64()
        });
        text.single(
            "litefs_lease_remaining_seconds",
            MetricKind::Gauge,
            "Time left of this node's lease as the primary; 0 without a lease.",
            left,
        );
        let doubtful = self.ports.store.all();
        let doubtful = doubtful
            .iter()
            .filter(|db| db.primary().is_in_doubt())
            .count();
        let kept = self.roles.doubtful.lock().len();
        text.single(
            "litefs_commits_in_doubt",
            MetricKind::Gauge,
            "Databases that are read-only until it is known whether a quorum has their last commit.",
            f64::from(u32::try_from(doubtful.max(kept)).unwrap_or(u32::MAX)),
        );
        let view = self.cluster.view();
        if let Some(margin) = self.margin(&view).filter(|_| self.ports.node.is_primary()) {
            super::member_metrics::add(&view, |id| self.is_absent(id), text);
            text.single(
                "litefs_failure_tolerance",
                MetricKind::Gauge,
                "On the primary: how many more voters may fail before no majority is left.",
                f64::from(i32::try_from(margin).unwrap_or(0)),
            );
        }
        self.quorum.waits.metrics(text);
        let unconfirmed =
            |db: &Arc<Db>| Some(db.pos().txid.0.saturating_sub(db.gate().confirmed()?.0));
        let ahead = self.ports.store.matching(|db| db.gate().is_on());
        let count: u64 = ahead.iter().filter_map(unconfirmed).sum();
        text.single("litefs_commits_unconfirmed", MetricKind::Gauge,
"Commits of gated databases that programs on this node see, and that responses wait for.",
f64::from(u32::try_from(count).unwrap_or(u32::MAX)));
    }

    /// Runs until the process ends.
    pub async fn run(self: Arc<Self>) {
        let (mut takeover, clock) = (Takeover::default(), Instant::now());
        let (mut views, mut early) = (self.cluster.watch(), EarlyFences::default());
        let mut said = String::new();
        let (mut roles, mut targets) = (self.ports.role.subscribe(), self.target.subscribe());
        loop {
            roles.mark_unchanged();
            let target = targets.borrow_and_update().clone();
            let view = self.peers.with_addresses(views.borrow_and_update().clone());
            let lease = self.lease();
            let is_calm = match lease {
                Some(lease) => {
                    self.is_primary_in(lease.epoch) && self.ports.node.is_known_as_primary()
                }
                None => !view.is_leader && self.follows_leader(&view, target.as_deref()),
            };
            // The view does not change when a lease comes back in the same epoch.
            let look = match lease {
                None if view.is_leader => 10 * POLL,
                _ => LOOK,
            };
            match lease {
                _ if !self.roster.identity.is_settled() => {}
                Some(_) if !self.is_candidate() => witness::pass_lead_on(&self, &mut said).await,
                Some(lease) if !self.is_primary_in(lease.epoch) => {
                    *self.roster.opened_at.lock() = Instant::now();
                    let (epoch, early) = (lease.epoch, early.take(lease.epoch));
                    if !self.passes_lead_on(epoch).await {
                        takeover = self.take_over(takeover, clock, epoch, view, early).await;
                    }
                }
                Some(_) => {}
                None if view.is_candidate && self.is_candidate() => early.send(&self, &view),
                None => self.follow(&view),
            }
            tokio::select! {
                changed = views.changed() => if changed.is_err() { return },
                _ = roles.changed(), if is_calm => {}
                _ = targets.changed(), if is_calm => {}
                () = litefs_base::clock::next_second(), if is_calm => {}
                () = tokio::time::sleep(look), if !is_calm => {}
            }
        }
    }

    /// Returns whether this node has a stream from Raft's leader.
    fn follows_leader(&self, view: &View, target: Option<&str>) -> bool {
        let leader = view.leader.as_ref();
        self.ports.is_connected.load(Ordering::Acquire)
            && leader.is_some_and(|(_, leader)| Some(leader.url.as_str()) == target)
    }

    /// Tells the primary of each epoch that this node has accepted it. Runs until the process ends.
    pub(crate) async fn tell_accepted(self: Arc<Self>) {
        let mut accepted = self.ports.epochs.watch_accepted();
        let mut views = self.cluster.watch();
        while accepted.changed().await.is_ok() {
            loop {
                let epoch = *accepted.borrow_and_update();
                let view = self.peers.with_addresses(views.borrow_and_update().clone());
                if view.epoch > epoch || epoch == 0 {
                    break;
                }
                if let Some((_, leader)) = view.leader
                    && self
                        .peers
                        .accepted(&leader.url, &self.request(epoch))
                        .await
                        .is_ok()
                {
                    break;
                }
                // The stream may be here before Raft knows the leader.
                if let Ok(Err(_)) = tokio::time::timeout(RETRY, views.changed()).await {
                    return;
                }
            }
        }
    }

    /// Returns whether this node is no member any more, which makes its view of Raft outdated.
    pub fn is_outsider(&self) -> bool {
        self.roster.outsider.load(Ordering::Acquire)
    }

    fn follow(&self, view: &View) {
        if self.is_outsider() {
            return; // `membership` finds the primary
        }
        let Some((id, leader)) = &view.leader else {
            return; // the old primary may have lost its quorum, and still reach this node
        };
        if *id != self.node_id() && !self.ports.node.is_primary() {
            self.follow_url(&leader.url);
        }
    }

    pub(crate) fn follow_url(&self, url: &str) {
        if self.roles.is_changing() || !self.roster.identity.is_settled() {
            return;
        }
        self.target.send_if_modified(|target| {
            let is_other = target.as_deref() != Some(url);
            if is_other {
                *target = Some(url.to_owned());
            }
            is_other
        });
    }

    /// Returns whether Raft tells this node nothing, because it is no member.
    fn is_without_raft(&self, view: &View) -> bool {
        self.is_outsider() || view.voters.is_empty()
    }

    /// Follows a voter that says that it has become the primary, unless Raft tells this node that.
    pub(super) fn heard_of_primary(&self, url: &str) {
        if self.is_without_raft(&self.cluster.view()) {
            self.follow_url(url);
        }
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
        let view = self.peers.with_addresses(self.cluster.view());
        let mut urls = match self.is_without_raft(&view) {
            true => self.listed_voters.lock().clone(),
            false => view.voters.into_values().map(|voter| voter.url).collect(),
        };
        urls.retain(|url| {
            !url.is_empty() && *url != self.me.url && self.roster.identity.is_settled()
        });
        urls
    }

    /// Gives the lead away, and the role with it unless that does not even begin.
    pub(super) async fn give_up(
        &self,
        epoch: u64,
        transfer: impl Future<Output = Result<(), consensus::Error>>,
    ) -> Result<(), consensus::Error> {
        let before = self.given_up.fetch_max(epoch, Ordering::AcqRel);
        let result = transfer.await;
        let is_begun = matches!(
            result,
            Ok(()) | Err(consensus::Error::TransferFailed { .. })
        );
        if !is_begun {
            // This node still leads in Raft, so no other node would take over.
            self.given_up.store(before, Ordering::Release);
        }
        result
    }

    /// Changes the voters to `goal` (ids and addresses), once a majority of them has all commits so
    /// far. Later commits wait for that majority too (INV-QUORUM-4).
    ///
    /// # Errors
    /// Too few nodes catch up, or the change fails.
    pub(crate) async fn change_voters(
        &self,
        goal: BTreeMap<NodeId, String>,
        change: impl Future<Output = Result<(), consensus::Error>>,
    ) -> anyhow::Result<()> {
        let _one = self.changing_voters.lock().await;
        let ids: BTreeSet<NodeId> = goal.keys().copied().collect();
        let epoch = self.ports.node.role.epoch.load(Ordering::Acquire);
        self.quorum.expect_voters(Some(ids.clone()));
        let caught_up = self.until_caught_up(epoch, &goal).await;
        let is_begun = caught_up.is_ok();
        let changed = match caught_up {
            Ok(()) => change.await.context("change the voters"),
            Err(error) => Err(error),
        };
        // The view that commits use may show the change a little later.
        let mut views = self.cluster.watch();
        let known = views.wait_for(|view| view.voter_sets == [ids.clone()]);
        if is_begun {
            let _ = tokio::time::timeout(CATCH_UP, known).await;
        }
        self.quorum.expect_voters(None);
        changed
    }

    /// Waits until a majority of these nodes has on disk what this node has now.
    async fn until_caught_up(
        &self,
        epoch: u64,
        goal: &BTreeMap<NodeId, String>,
    ) -> anyhow::Result<()> {
        let floor: BTreeMap<DbName, Pos> = self.ports.positions().into_iter().collect();
        let request = self.request(epoch);
        let deadline = Instant::now() + CATCH_UP + self.peers.slack() * 2;
        loop {
            anyhow::ensure!(self.is_primary_in(epoch), "the epoch ended");
            // This node counts, because its disk has all commits.
            let others = goal.iter().filter(|(id, _)| **id != self.node_id());
            let asked = others.map(|(id, url)| async {
                let reply = self.peers.fence(url, &request, FENCE_PATIENCE).await?;
                let report = read_reply(*id, &reply)?;
                let is_witness = reply.witnessed.is_some();
                anyhow::Ok((members::is_caught_up(&report, epoch, &floor), is_witness))
            });
            let answers = futures_util::future::join_all(asked).await;
            let caught_up = answers
                .iter()
                .filter(|a| matches!(a, Ok((true, false))))
                .count();
            let witnesses = answers.iter().filter(|a| matches!(a, Ok((_, true))));
            let here = usize::from(goal.contains_key(&self.node_id()));
            if may_change_voters(caught_up + here, witnesses.count(), goal.len()) {
                return Ok(());
            }
            anyhow::ensure!(
                Instant::now() < deadline,
                "the voters stay unchanged: only {caught_up} of the other future voters have all \
                 commits on disk"
            );
            tokio::time::sleep(LOOK).await;
        }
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
