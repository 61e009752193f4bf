//! One node's part in its cluster.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{
    ChangeMembershipError, ClientWriteError, Fatal, LinearizableReadError, RaftError,
};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest, VoteResponse};
use openraft::type_config::{AsyncRuntime as _, TypeConfigExt};
use openraft::{Config, ReadPolicy, SnapshotPolicy, StepDownPolicy};
use parking_lot::RwLock;
use rand::RngExt as _;
use tokio::sync::{Mutex, mpsc, oneshot, watch};

use crate::campaign::Campaign;
use crate::command::{Command, Outcome, Proposal};
use crate::disk::{Disk, RealDisk};
use crate::error::Error;
use crate::lease::{Lease, Leases};
use crate::member::{Member, NodeId};
use crate::mutation::mutated;
use crate::network::{Members, Network};
use crate::promise::Promise;
use crate::raft::{MetricsReceiver, Raft, Snapshot, TypeConfig, Vote};
use crate::state_machine::{Applied, StateMachine};
use crate::storage::{Dir, Identity, LogStore};
use crate::timing::{Timing, is_within, millis};
use crate::transport::{BoxFuture, Transport};
use crate::view::View;
use crate::wire::{self, Answer, Refusal, Rpc};

/// What a node needs to take part.
pub struct Options {
    /// Directory of Raft's files, this node's own; made if missing.
    pub dir: PathBuf,
    /// This node.
    pub node_id: NodeId,
    /// How others see it, once it is a member.
    pub me: Member,
    /// Time settings, the same on all nodes.
    pub timing: Timing,
    /// The way to other nodes.
    pub transport: Arc<dyn Transport>,
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options")
            .field("dir", &self.dir)
            .field("node_id", &self.node_id)
            .field("me", &self.me)
            .field("timing", &self.timing)
            .finish_non_exhaustive()
    }
}

/// One node's part in its cluster; clones are the same.
///
/// All methods must be called within a tokio runtime, except [`lease`](Cluster::lease),
/// [`checked_lease`](Cluster::checked_lease), [`view`](Cluster::view) and
/// [`watch`](Cluster::watch).
#[derive(Clone)]
pub struct Cluster {
    pub(crate) inner: Arc<Inner>,
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Cluster")
            .field(&*self.inner.view.borrow())
            .finish()
    }
}

pub(crate) struct Inner {
    pub(crate) node_id: NodeId,
    pub(crate) me: Member,
    pub(crate) timing: Timing,
    pub(crate) raft: Raft,
    pub(crate) metrics: MetricsReceiver,
    pub(crate) leases: Arc<Leases>,
    pub(crate) view: watch::Receiver<View>,
    pub(crate) promise: Arc<Promise>,
    pub(crate) campaign: Arc<Campaign>,
    pub(crate) network: Network,
    /// The epoch in which this node must send no heartbeats now, or 0 (`silence`).
    pub(crate) silent_epoch: AtomicU64,
    #[cfg(test)]
    pub(crate) applied: watch::Receiver<Applied>,
    dir: Dir,
    log: LogStore,
    identity: Arc<RwLock<Identity>>,
    /// Held while the identity is being written.
    adopting: Mutex<()>,
    closing: watch::Sender<bool>,
    /// Asks for a heartbeat ahead of its time.
    heartbeats: mpsc::Sender<()>,
}

impl Cluster {
    /// Opens this node's part of a cluster, or makes an empty one, and takes part.
    ///
    /// A node that was a voter neither votes nor campaigns for `timing.election_max` from now, unless it
    /// is the only one.
    ///
    /// Boxed here, so that all of openraft is compiled with this crate, and not again wherever this is awaited.
    ///
    /// # Errors
    /// `Timing`; `Io`; `OtherNode`; `Corrupt`, which names the file and the remedy.
    pub fn open(options: Options) -> BoxFuture<'static, Result<Cluster, Error>> {
        Box::pin(Cluster::open_on(Arc::new(RealDisk), options))
    }

    pub(crate) async fn open_on(disk: Arc<dyn Disk>, options: Options) -> Result<Cluster, Error> {
        options.timing.validate()?;
        let closing = watch::Sender::new(false);
        let (dir, found) =
            Dir::open(disk, &options.dir, options.node_id, closing.subscribe()).await?;
        let identity = Arc::new(RwLock::new(found.identity));
        let members = Members::default();
        let (campaign, late) = Campaign::new(options.node_id, found.log.clone(), &options.timing);
        let campaign = Arc::new(campaign);
        let network = Network {
            transport: options.transport,
            identity: identity.clone(),
            members: members.clone(),
            lease_ms: millis(options.timing.lease),
            vote_patience: options.timing.election_max * 2,
            campaign: campaign.clone(),
            told: Arc::default(),
        };
        let snapshot = found.snapshot;
        let state_machine = StateMachine::new(dir.clone(), snapshot).map_err(|e| refused(&e))?;
        let applied = state_machine.watch();
        let promise = Arc::new(Promise::new(options.timing.election_max));
        let config = raft_config(&options.timing)?;
        let raft = Raft::new(
            options.node_id,
            config,
            network.clone(),
            found.log.clone(),
            state_machine,
        )
        .await
        .map_err(stopped)?;
        let leases = Arc::new(Leases::new(options.node_id, options.timing));
        let (heartbeats, asked) = mpsc::channel(1);
        let metrics = raft.metrics();
        let feed = ViewFeed {
            metrics: raft.metrics(),
            applied: applied.clone(),
            leases: leases.clone(),
            members,
            trouble: dir.trouble(),
        };
        let (sender, view) = watch::channel(feed.view());
        TypeConfig::spawn(feed.run(sender));
        let cluster = Cluster {
            inner: Arc::new(Inner {
                node_id: options.node_id,
                me: options.me,
                timing: options.timing,
                raft,
                metrics,
                leases,
                view,
                promise,
                campaign,
                network,
                silent_epoch: AtomicU64::new(0),
                #[cfg(test)]
                applied,
                dir,
                log: found.log,
                identity,
                adopting: Mutex::new(()),
                closing,
                heartbeats,
            }),
        };
        TypeConfig::spawn(begin_rounds(cluster.inner.raft.clone(), late));
        TypeConfig::spawn(send_heartbeats(cluster.inner.raft.clone(), asked));
        cluster.begin().await?;
        TypeConfig::spawn(cluster.clone().keep_watch());
        Ok(cluster)
    }

    /// Watches the leader as a follower, and the followers as a leader, until Raft stops.
    async fn keep_watch(self) {
        let mut closing = self.inner.closing.subscribe();
        tokio::select! {
            biased;
            _ = closing.wait_for(|closing| *closing) => {}
            // The view says why Raft has stopped.
            _ = self.watch_leader() => {}
            () = self.pace_heartbeats() => {}
        }
    }

    /// Lets a node that has started campaign, at once or after its old promise has ended.
    async fn begin(&self) -> Result<(), Error> {
        let inner = &self.inner;
        let me = inner.node_id;
        let is_alone = inner
            .raft
            .with_raft_state(move |state| state.membership_state.effective().voter_ids().eq([me]))
            .await
            .map_err(stopped)?;
        if is_alone || mutated!(NoRestartWait) {
            inner.promise.release();
        }
        let (raft, promise) = (inner.raft.clone(), inner.promise.clone());
        let mut closing = inner.closing.subscribe();
        // Nodes that start together should not all campaign at the same moment.
        let jitter = random_below(millis(inner.timing.election_min));
        TypeConfig::spawn(async move {
            if let Some(until) = promise.bound_until() {
                let at = until + std::time::Duration::from_millis(jitter);
                let closed = closing.wait_for(|closing| *closing);
                if TypeConfig::timeout_at(at, closed).await.is_ok() {
                    return;
                }
            }
            raft.runtime_config().elect(true);
        });
        Ok(())
    }

    /// Says whether this node has ever been part of a cluster.
    #[must_use]
    pub fn is_initialized(&self) -> bool {
        !self.inner.log.is_empty()
    }

    /// Makes this node a cluster of one, and returns when it leads it.
    ///
    /// # Errors
    /// `AlreadyInitialized`. After another error it can be called again.
    pub async fn initialize(&self, cluster_id: String) -> Result<(), Error> {
        let inner = &self.inner;
        self.adopt(&cluster_id).await?;
        let members = BTreeMap::from([(inner.node_id, inner.me.clone())]);
        if self.is_initialized() {
            return Err(self.already_initialized());
        }
        match inner.raft.initialize(members).await {
            Ok(()) => {}
            Err(RaftError::APIError(_)) => return Err(self.already_initialized()),
            Err(RaftError::Fatal(fatal)) => return Err(stopped(fatal)),
        }
        inner.promise.release();
        inner.raft.runtime_config().elect(true);
        self.wait_until(|view| view.is_leader).await?;
        self.propose(Command::SetClusterId(cluster_id)).await
    }

    fn already_initialized(&self) -> Error {
        Error::AlreadyInitialized {
            cluster_id: self.inner.identity.read().cluster_id.clone(),
        }
    }

    /// Makes the cluster's id this node's, durably, unless it has one.
    async fn adopt(&self, cluster_id: &str) -> Result<(), Error> {
        let _adopting = self.inner.adopting.lock().await;
        let mut identity = self.inner.identity.read().clone();
        if identity.cluster_id == cluster_id {
            return Ok(());
        }
        if !identity.cluster_id.is_empty() {
            return Err(self.already_initialized());
        }
        cluster_id.clone_into(&mut identity.cluster_id);
        self.inner
            .dir
            .save_identity(&identity)
            .await
            .map_err(|e| refused(&e))?;
        *self.inner.identity.write() = identity;
        Ok(())
    }

    /// Returns the id of the cluster this node belongs to; empty before it is part of one.
    #[must_use]
    pub fn cluster_id(&self) -> String {
        self.inner.identity.read().cluster_id.clone()
    }

    /// Follows what this node knows of the cluster.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<View> {
        self.inner.view.clone()
    }

    /// Returns what this node knows of the cluster.
    #[must_use]
    pub fn view(&self) -> View {
        self.inner.view.borrow().clone()
    }

    /// Returns until when this node may act as the leader, if it may now.
    ///
    /// Costs a lock that is hardly ever held and two looks at the clock. Ask right before each act: a process
    /// that was stopped meanwhile finds its lease over.
    #[must_use]
    pub fn lease(&self) -> Option<Lease> {
        self.inner
            .leases
            .current(&self.inner.metrics.borrow_watched())
    }

    /// Looks for signs that the machine was paused, and then returns the [`lease`](Cluster::lease).
    ///
    /// This may read a device, so it does not belong in a commit. Call it several times a second,
    /// and before an act that rests on the lease alone.
    #[must_use]
    pub fn checked_lease(&self) -> Option<Lease> {
        let jump = self.inner.leases.pauses.look();
        let lease = self.lease()?;
        if let Some(jump) = jump {
            tracing::info!(
                jump_ms = millis(jump),
                "this machine was paused, or its clock was set: a majority must confirm the lease"
            );
            // If the queue is full, a heartbeat is about to be sent.
            let _ = self.inner.heartbeats.try_send(());
        }
        Some(lease)
    }

    /// Asks a quorum whether this node still leads, and returns the epoch in which it does.
    ///
    /// All requests go out after the call.
    ///
    /// # Errors
    /// `NotLeader`; `NoQuorum` if none answered within `election_max`, or has for a while.
    pub async fn confirm(&self) -> Result<u64, Error> {
        let before = self.leading()?;
        // The question is a heartbeat too, and would keep the others from an election.
        if self.inner.silent_epoch.load(Ordering::Relaxed) == before {
            return Err(Error::NoQuorum);
        }
        let asking = self.inner.raft.ensure_linearizable(ReadPolicy::ReadIndex);
        match TypeConfig::timeout(self.inner.timing.election_max, asking).await {
            Err(_) => return Err(Error::NoQuorum),
            Ok(Ok(_)) => {}
            Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_)))) => {
                return Err(self.not_leader());
            }
            Ok(Err(RaftError::APIError(_))) => return Err(Error::NoQuorum),
            Ok(Err(RaftError::Fatal(fatal))) => return Err(stopped(fatal)),
        }
        // Terms only grow, so if it is the same now, it was the same when the quorum answered.
        match self.leading()? {
            epoch if epoch == before => Ok(epoch),
            _ => Err(self.not_leader()),
        }
    }

    /// Changes the replicated state; returns once the change is committed and done here.
    ///
    /// # Errors
    /// `NotLeader`; `Unknown` if it may or may not be committed.
    pub async fn propose(&self, command: Command) -> Result<(), Error> {
        let proposal = Proposal::new(&command).map_err(|e| refused(&e))?;
        let written = self.inner.raft.client_write(proposal).await;
        match written.map_err(|e| self.write_error(e))?.data {
            Outcome::Done => Ok(()),
            Outcome::Unknown { version } => Err(Error::Refused {
                why: format!("commands of version {version} are not known here"),
            }),
        }
    }

    /// Answers a request that another node's [`Transport`] brought.
    ///
    /// What is not for this node of this cluster is refused in the answer, and changes nothing.
    pub async fn handle(&self, request: Bytes) -> Bytes {
        let result = match wire::decode_request(&request) {
            Ok(request) => {
                // A request whose answer nobody waits for any more is still done, like one that came late.
                let patience = self.inner.timing.election_max * 2;
                let answer = TypeConfig::timeout(patience, self.answer(request)).await;
                let node_id = self.inner.node_id;
                answer.unwrap_or(Err(Refusal::Busy { node_id }))
            }
            Err(refusal) => Err(refusal),
        };
        if let Err(refusal) = &result {
            tracing::debug!(node = self.inner.node_id, %refusal, "raft request refused");
        }
        wire::encode_response(result)
    }

    async fn answer(&self, request: wire::Request) -> Result<Answer, Refusal> {
        let inner = &self.inner;
        self.check(&request).await?;
        let stopped = |error: &dyn fmt::Display| Refusal::Stopped {
            node_id: inner.node_id,
            why: error.to_string(),
        };
        match request.rpc {
            Rpc::Append(rpc) => {
                let answer = self.append(rpc).await;
                answer.map(Answer::Append).map_err(|e| stopped(&e))
            }
            Rpc::PreVote(rpc) => {
                let answer = self.would_elect(rpc).await;
                answer.map(Answer::Vote).map_err(|e| stopped(&e))
            }
            Rpc::Prepare { vote } => {
                let prepared = inner.campaign.log.prepare_vote(&vote).await;
                prepared.map(|_| Answer::Prepared).map_err(|e| stopped(&e))
            }
            Rpc::Vote(rpc) => {
                let answer = inner.raft.vote(rpc).await;
                answer.map(Answer::Vote).map_err(|e| stopped(&e))
            }
            Rpc::Snapshot { vote, meta, data } => {
                let snapshot = Snapshot {
                    meta,
                    snapshot: data,
                };
                let answer = inner.raft.install_full_snapshot(vote, snapshot).await;
                answer.map(Answer::Snapshot).map_err(|e| stopped(&e))
            }
            Rpc::Transfer(rpc) => {
                let answer = inner.raft.handle_transfer_leader(rpc).await;
                answer.map(Answer::Transfer).map_err(|e| stopped(&e))
            }
        }
    }

    /// Passes entries of a leader on to Raft.
    ///
    /// openraft answers once all that it has accepted is on disk. A heartbeat brings nothing that
    /// would have to be, and the leader's lease must not depend on this disk. So it is answered as
    /// soon as Raft has heard it, that is, promises to elect nobody else.
    async fn append(
        &self,
        rpc: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RaftError<TypeConfig>> {
        let raft = &self.inner.raft;
        let is_heartbeat = rpc.entries.is_empty() && !mutated!(HeartbeatWaits);
        let (leader, last) = (rpc.vote, rpc.prev_log_id);
        let arrived = TypeConfig::now();
        // The answer says that the log is as the leader's up to there.
        let has_last = || self.inner.log.is_on_disk(last.as_ref());
        let is_heard = async {
            let (tell, told) = oneshot::channel();
            let asked = raft.external_request(move |state| {
                let is_heard =
                    *state.vote_ref() == leader && state.vote_last_modified() >= Some(arrived);
                // Raft's own answer may have come first.
                let _ = tell.send(is_heard);
            });
            is_heartbeat && has_last() && asked.await.is_ok() && told.await.unwrap_or(false)
        };
        tokio::select! {
            // Raft gets the entries first, then the question.
            biased;
            answer = raft.append_entries(rpc) => answer,
            true = is_heard => Ok(AppendEntriesResponse::Success),
        }
    }

    /// Says whether this node would elect a candidate. If so, its vote is on disk by then: see
    /// `campaign`.
    async fn would_elect(
        &self,
        rpc: VoteRequest<TypeConfig>,
    ) -> Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>> {
        let Inner { raft, campaign, .. } = &*self.inner;
        let vote = rpc.vote;
        self.outwait_ending_promise().await?;
        let mut answer = raft.pre_vote(rpc.clone()).await?;
        if !answer.vote_granted || mutated!(VotesLate) {
            return Ok(answer);
        }
        let has_longer_log = rpc.last_log_id > answer.last_log_id;
        let is_ready = campaign
            .turns
            .is_of(vote.leader_id.voted_for, has_longer_log)
            && campaign.log.prepare_vote(&vote).await.unwrap_or(false);
        if !is_ready {
            answer.vote_granted = false;
            return Ok(answer);
        }
        // A leader may have been heard meanwhile.
        raft.pre_vote(rpc).await
    }

    /// Decides whether a request may reach Raft at all.
    async fn check(&self, request: &wire::Request) -> Result<(), Refusal> {
        let inner = &self.inner;
        let node_id = inner.node_id;
        if request.to != node_id {
            return Err(Refusal::WrongNode {
                ours: node_id,
                theirs: request.to,
            });
        }
        // INV-RAFT-3
        let ours = self.cluster_id();
        if ours != request.cluster_id && (!ours.is_empty() || request.cluster_id.is_empty()) {
            return Err(Refusal::WrongCluster {
                ours,
                theirs: request.cluster_id.clone(),
            });
        }
        // INV-LEASE-1: what this node promises must outlast the lease of whom it follows or elects.
        let promise = inner.timing.election_max;
        if !is_within(Duration::from_millis(request.lease_ms), promise) {
            return Err(Refusal::LeaseTooLong {
                node_id,
                promise_ms: millis(promise),
                lease_ms: request.lease_ms,
            });
        }
        match &request.rpc {
            Rpc::PreVote(vote) | Rpc::Vote(vote) => {
                // INV-RAFT-2
                if inner.log.is_empty() && !mutated!(EmptyVotes) {
                    return Err(Refusal::NoLog { node_id });
                }
                // INV-LEASE-2
                if !vote.leadership_transfer && inner.promise.bound_until().is_some() {
                    return Err(Refusal::Bound { node_id });
                }
                Ok(())
            }
            // INV-RAFT-2: a voter has had a log since before it became one.
            Rpc::Append(_) | Rpc::Snapshot { .. } if request.to_voter && inner.log.is_empty() => {
                Err(Refusal::LostLog { node_id })
            }
            // The first leader a new node hears of is that of its cluster.
            Rpc::Append(_) | Rpc::Snapshot { .. } if ours.is_empty() => self
                .adopt(&request.cluster_id)
                .await
                .map_err(|e| Refusal::Stopped {
                    node_id,
                    why: e.to_string(),
                }),
            _ => Ok(()),
        }
    }

    /// Stops taking part. A leader should [`transfer`](Cluster::transfer) before.
    pub async fn shutdown(&self) {
        if self.inner.closing.send_replace(true) {
            return;
        }
        if let Err(error) = self.inner.raft.shutdown().await {
            tracing::error!(%error, "raft ended badly");
        }
        // The directory may be opened again from now on.
        if let Err(error) = self.inner.log.flush().await {
            tracing::warn!(%error, "the end of raft's log was not written");
        }
    }

    /// Returns the epoch in which this node leads.
    pub(crate) fn leading(&self) -> Result<u64, Error> {
        let leading = self
            .inner
            .leases
            .leading(&self.inner.metrics.borrow_watched());
        leading.ok_or_else(|| self.not_leader())
    }

    pub(crate) fn not_leader(&self) -> Error {
        let view = self.inner.view.borrow();
        Error::NotLeader {
            node_id: self.inner.node_id,
            leader: view.leader.clone().filter(|(id, _)| *id != view.node_id),
        }
    }

    /// Waits for a view, for as long as Raft runs.
    pub(crate) async fn wait_until(&self, is_it: impl Fn(&View) -> bool) -> Result<View, Error> {
        let mut view = self.watch();
        let found = view
            .wait_for(|view| view.stopped.is_some() || is_it(view))
            .await;
        let view = match found {
            Ok(view) => view.clone(),
            Err(_) => self.view(),
        };
        match view.stopped {
            Some(why) => Err(Error::Stopped { why }),
            None => Ok(view),
        }
    }

    pub(crate) fn write_error(
        &self,
        error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>,
    ) -> Error {
        match error {
            RaftError::Fatal(fatal) => stopped(fatal),
            RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => self.not_leader(),
            RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => Error::Unknown,
            RaftError::APIError(ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::InProgress(_)
                | ChangeMembershipError::UncommittedLeaderLog(_),
            )) => Error::ChangeInProgress,
            RaftError::APIError(other) => refused(&other),
        }
    }
}

pub(crate) fn stopped(fatal: Fatal<TypeConfig>) -> Error {
    Error::Stopped {
        why: fatal.to_string(),
    }
}

pub(crate) fn refused(error: &dyn fmt::Display) -> Error {
    Error::Refused {
        why: error.to_string(),
    }
}

/// Begins another round of an election for each vote for which a "yes" came late, unless Raft has
/// gone on since.
async fn begin_rounds(raft: Raft, mut late: mpsc::Receiver<Vote>) {
    while let Some(vote) = late.recv().await {
        let is_open = raft.with_raft_state(move |state| vote > *state.vote_ref());
        let begun = match is_open.await {
            Ok(true) => raft.trigger().elect(true).await,
            Ok(false) => Ok(()),
            Err(stopped) => Err(stopped),
        };
        if begun.is_err() {
            return;
        }
    }
}

/// Sends a heartbeat to all followers whenever one is asked for.
async fn send_heartbeats(raft: Raft, mut asked: mpsc::Receiver<()>) {
    while asked.recv().await.is_some() {
        // The heartbeat must be younger than the jump, also by a coarse clock.
        TypeConfig::sleep(Duration::from_millis(1)).await;
        if raft.trigger().heartbeat().await.is_err() {
            return;
        }
    }
}

fn random_below(end: u64) -> u64 {
    <TypeConfig as openraft::RaftTypeConfig>::AsyncRuntime::thread_rng().random_range(0..end)
}

/// Settings of openraft; see `timing` for those of time.
fn raft_config(timing: &Timing) -> Result<Arc<Config>, Error> {
    let config = Config {
        cluster_name: "litefs".to_owned(),
        heartbeat_interval: millis(timing.heartbeat),
        election_timeout_min: millis(timing.election_min),
        election_timeout_max: millis(timing.election_max),
        install_snapshot_timeout: millis(timing.election_max),
        // A node that cannot win now does not raise the term of those that have a leader.
        enable_pre_vote: Some(true),
        // Begins after the wait of `promise`.
        enable_elect: false,
        // Otherwise a leader that restarts goes on in its old epoch, which it may have surrendered.
        enable_leader_restore: Some(mutated!(LeaderRestored)),
        // Otherwise openraft transfers by itself, and the lease would not be surrendered first.
        removed_leader_step_down: StepDownPolicy::Never,
        // `silence` does this.
        quorum_loss_probe_interval: None,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(256),
        max_in_snapshot_log_to_keep: 64,
        purge_batch_size: 64,
        backoff: "20ms 40ms 80ms ...500ms".to_owned(),
        ..Config::default()
    };
    Ok(Arc::new(config.validate().map_err(|e| refused(&e))?))
}

/// Keeps the view up to date.
struct ViewFeed {
    metrics: MetricsReceiver,
    applied: watch::Receiver<Applied>,
    leases: Arc<Leases>,
    members: Members,
    trouble: watch::Receiver<Option<String>>,
}

impl ViewFeed {
    fn view(&self) -> View {
        let applied = self.applied.borrow().clone();
        let trouble = self.trouble.borrow().clone();
        View::new(
            &self.metrics.borrow_watched(),
            &applied,
            &self.leases,
            trouble,
        )
    }

    async fn run(mut self, sender: watch::Sender<View>) {
        let mut surrendered = self.leases.watch_surrendered();
        loop {
            let view = self.view();
            let voters = view.voters.iter().map(|(id, m)| (*id, (m.clone(), true)));
            let learners = view
                .learners
                .iter()
                .map(|(id, m)| (*id, (m.clone(), false)));
            *self.members.write() = voters.chain(learners).collect();
            let has_stopped = view.stopped.is_some();
            sender.send_if_modified(|last| {
                let is_new = *last != view;
                *last = view;
                is_new
            });
            if has_stopped {
                return;
            }
            tokio::select! {
                biased;
                changed = self.metrics.changed() => if changed.is_err() { return },
                changed = self.applied.changed() => if changed.is_err() { return },
                changed = surrendered.changed() => if changed.is_err() { return },
                changed = self.trouble.changed() => if changed.is_err() { return },
            }
        }
    }
}
