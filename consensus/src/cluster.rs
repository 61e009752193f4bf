//! One node's part in its cluster.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use litefs_mutation::mutated;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ChangeMembershipError, ClientWriteError, Fatal, RaftError};
use openraft::raft::AppendEntriesRequest;
use openraft::type_config::TypeConfigExt;
use openraft::{Config, SnapshotPolicy, StepDownPolicy};
use parking_lot::RwLock;
use tokio::sync::{Mutex, mpsc, oneshot, watch};

use crate::campaign::Turns;
use crate::command::{Command, Outcome, Proposal};
use crate::disk::{Disk, RealDisk};
use crate::distance::Distances;
use crate::error::Error;
use crate::lease::{Lease, Leases};
use crate::member::{Member, NodeId};
use crate::network::{Members, Network};
use crate::presence::Noticed;
use crate::promise::Promise;
use crate::raft::{MetricsReceiver, Raft, Snapshot, TypeConfig, Vote, term_of};
use crate::repetition::Heartbeat;
use crate::state_machine::{Applied, StateMachine};
use crate::storage::{Dir, Identity, LogStore};
use crate::timing::millis;
use crate::transport::{BoxFuture, Transport};
use crate::view::View;
use crate::wire::{self, Answer, AppendResponse, Refusal, Reply, Rpc};

/// How often a call checks for a response that it waits for.
pub(crate) const POLL: Duration = Duration::from_millis(1);

/// What a node needs to take part.
pub struct Options {
    /// Directory of Raft's files, this node's own; made if missing.
    pub dir: PathBuf,
    /// This node.
    pub node_id: NodeId,
    /// How others see it, once it is a member.
    pub me: Member,
    /// The lease that this node asks for as the leader. Without one, the lease follows the round
    /// trips between the voters, and their stalls.
    pub ttl: Option<Duration>,
    /// The way to other nodes.
    pub transport: Arc<dyn Transport>,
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
    pub(crate) distances: Arc<Distances>,
    pub(crate) raft: Raft,
    pub(crate) metrics: MetricsReceiver,
    pub(crate) leases: Arc<Leases>,
    pub(crate) view: watch::Receiver<View>,
    pub(crate) promise: Arc<Promise>,
    pub(crate) turns: Turns,
    pub(crate) noticed: Noticed,
    /// The last epoch that a drained leader has handed to its successor.
    handed_epoch: AtomicU64,
    pub(crate) network: Network,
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
    /// A node that was a voter neither votes nor campaigns until its longest promise has ended,
    /// unless it is the only one.
    ///
    /// Boxed here, so that all of openraft is compiled with this crate, and not again wherever this is awaited.
    ///
    /// # Errors
    /// `Io`; `OtherNode`; `Corrupt`, which names the file and the remedy.
    pub fn open(options: Options) -> BoxFuture<'static, Result<Cluster, Error>> {
        Box::pin(Cluster::open_on(Arc::new(RealDisk), options))
    }

    pub(crate) async fn open_on(disk: Arc<dyn Disk>, options: Options) -> Result<Cluster, Error> {
        let closing = watch::Sender::new(false);
        let (dir, found) =
            Dir::open(disk, &options.dir, options.node_id, closing.subscribe()).await?;
        let identity = Arc::new(RwLock::new(found.identity));
        let members = Members::default();
        let distances = Arc::new(Distances::new(options.node_id, options.ttl));
        let leases = Arc::new(Leases::new(options.node_id));
        let promise = Promise::new(dir.clone(), found.longest_lease, distances.configured());
        let network = Network {
            transport: options.transport,
            identity: identity.clone(),
            members: members.clone(),
            distances: distances.clone(),
            leases: leases.clone(),
            promise: promise.clone(),
            log: found.log.clone(),
            is_drained: Arc::default(),
            is_expelled: watch::Sender::new(false),
            told: Arc::default(),
        };
        let snapshot = found.snapshot;
        let state_machine = StateMachine::new(dir.clone(), snapshot).map_err(|e| refused(&e))?;
        let applied = state_machine.watch();
        let config = raft_config()?;
        let raft = Raft::new(
            options.node_id,
            config,
            network.clone(),
            found.log.clone(),
            state_machine,
        )
        .await
        .map_err(|error| match error {
            RaftError::Fatal(fatal) => stopped(fatal),
            RaftError::APIError(config) => refused(&config),
        })?;
        let (heartbeats, asked) = mpsc::channel(1);
        let metrics = raft.metrics();
        let feed = ViewFeed {
            metrics: raft.metrics(),
            applied: applied.clone(),
            leases: leases.clone(),
            members,
            distances: distances.clone(),
            trouble: dir.trouble(),
        };
        let (sender, view) = watch::channel(feed.view());
        TypeConfig::spawn(feed.run(sender));
        let cluster = Cluster {
            inner: Arc::new(Inner {
                node_id: options.node_id,
                me: options.me,
                distances,
                raft,
                metrics,
                leases,
                view,
                promise,
                turns: Turns::default(),
                noticed: Noticed::default(),
                handed_epoch: AtomicU64::new(0),
                network,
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
        TypeConfig::spawn(cluster.clone().keep_watch(asked));
        Ok(cluster)
    }

    /// Watches the leader as a follower, and the followers as a leader, until Raft stops.
    async fn keep_watch(self, asked: mpsc::Receiver<()>) {
        let mut closing = self.inner.closing.subscribe();
        let mut is_expelled = self.inner.network.is_expelled.subscribe();
        tokio::select! {
            biased;
            _ = closing.wait_for(|closing| *closing) => {}
            _ = is_expelled.changed() => {}
            // The view says why Raft has stopped.
            _ = self.watch_leader() => {}
            () = self.send_heartbeats(asked) => {}
            () = self.probe_members() => {}
        }
        if self.is_expelled() {
            self.shutdown().await;
        }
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

    /// Says whether this node leads and has no work. It then sends less than a third as many
    /// heartbeats, and a failover takes about 0.15 s longer. A configured lease stays as it is.
    pub fn set_resting(&self, is_resting: bool) {
        if self.inner.distances.set_resting(is_resting) && !is_resting {
            // If the queue is full, a heartbeat is about to be sent.
            let _ = self.inner.heartbeats.try_send(());
        }
    }

    /// Asks a quorum whether this node still leads, and returns the epoch in which it does.
    ///
    /// All requests go out after the call.
    ///
    /// # Errors
    /// `NotLeader`; `NoQuorum` if none answered within a promise.
    pub async fn confirm(&self) -> Result<u64, Error> {
        let (inner, epoch, began) = (&self.inner, self.leading()?, TypeConfig::now());
        let deadline = began + self.timing().promise;
        // If the queue is full, a heartbeat is about to be sent.
        let _ = inner.heartbeats.try_send(());
        loop {
            let is_answered = {
                let metrics = inner.metrics.borrow_watched();
                inner.leases.is_only_voter(&metrics)
                    || inner.leases.renewed_at(&metrics) > Some(began)
            };
            // Terms only grow, so if it is the same now, it was the same when the quorum answered.
            match self.leading()? {
                now if now != epoch => return Err(self.not_leader()),
                _ if is_answered => return Ok(epoch),
                _ if TypeConfig::now() >= deadline => return Err(Error::NoQuorum),
                #[expect(clippy::disallowed_methods, reason = "backs off after a failure")]
                _ => TypeConfig::sleep(POLL).await,
            }
        }
    }

    /// Says whether the epoch before this one ended in a
    /// [`transfer_drained`](Cluster::transfer_drained) to this node.
    #[must_use]
    pub fn was_handed(&self, epoch: u64) -> bool {
        self.inner.handed_epoch.load(Ordering::Relaxed) == epoch
    }

    /// Waits until Raft takes entries: a new leader has its lease before its first entry is
    /// committed.
    pub(crate) async fn until_writable(&self) -> Result<(), Error> {
        let inner = &self.inner;
        let deadline = TypeConfig::now() + inner.distances.patience();
        loop {
            let lease = self.lease().ok_or_else(|| self.not_leader())?;
            let applied = inner.metrics.borrow_watched().last_applied;
            match applied.as_ref().map(term_of) == Some(lease.epoch) {
                true => return Ok(()),
                false if TypeConfig::now() >= deadline => return Err(Error::NoQuorum),
                #[expect(clippy::disallowed_methods, reason = "polls the lease")]
                false => TypeConfig::sleep(POLL).await,
            }
        }
    }

    /// Changes the replicated state; returns once the change is committed and done here.
    ///
    /// # Errors
    /// `NotLeader`; `Unknown` if it may or may not be committed.
    pub async fn propose(&self, command: Command) -> Result<(), Error> {
        let proposal = Proposal::new(&command).map_err(|e| refused(&e))?;
        self.until_writable().await?;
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
        match self.answer_again(&request) {
            Some(response) => response,
            None => Box::pin(self.handle_new(&request)).await,
        }
    }

    async fn handle_new(&self, bytes: &[u8]) -> Bytes {
        let request = wire::decode_request(bytes);
        let heartbeat = (request.as_ref().ok()).and_then(|request| Heartbeat::of(request, bytes));
        let result = match request {
            Ok(request) => {
                // A request whose answer nobody waits for any more is still done, like one that came late.
                let patience = self.inner.distances.patience() * 4;
                let answering = self.answer(request, heartbeat.clone());
                let answer = TypeConfig::timeout(patience, answering).await;
                let node_id = self.inner.node_id;
                answer.unwrap_or(Err(Refusal::Busy { node_id }))
            }
            Err(refusal) => Err(refusal),
        };
        if let Err(refusal) = &result {
            tracing::debug!(node = self.inner.node_id, %refusal, "raft request refused");
        }
        let accepted =
            heartbeat.filter(|it| result.as_ref().is_ok_and(|reply| it.is_accepted_by(reply)));
        let response = wire::encode_response(result);
        if let Some(heartbeat) = accepted {
            heartbeat.response.get_or_init(|| response.clone());
        }
        response
    }

    async fn answer(
        &self,
        request: wire::Request,
        heartbeat: Option<Arc<Heartbeat>>,
    ) -> Result<Reply, Refusal> {
        let inner = &self.inner;
        self.check(&request).await?;
        inner.noticed.note_caller(request.from);
        let stopped = |error: &dyn fmt::Display| Refusal::Stopped {
            node_id: inner.node_id,
            why: error.to_string(),
        };
        let asked = request.asked_ms.map(Duration::from_millis);
        let granted = match &request.rpc {
            Rpc::Append(AppendEntriesRequest { vote, .. }) | Rpc::Snapshot { vote, .. } => {
                self.hear(vote, &request, heartbeat).await
            }
            _ => None,
        };
        let answer = match request.rpc {
            Rpc::Append(rpc) => Answer::Append(self.append(rpc).await.map_err(|e| stopped(&e))?),
            Rpc::Vote(rpc) => {
                let (answer, granted) = self.vote(rpc, asked).await.map_err(|e| stopped(&e))?;
                return Ok((Answer::Vote(answer), granted));
            }
            Rpc::PreVote(rpc) => {
                Answer::Vote(self.would_elect(rpc).await.map_err(|e| stopped(&e))?)
            }
            Rpc::Probe => {
                let trips = inner.distances.current().into_iter();
                Answer::RoundTripsMs(trips.map(|(id, trip)| (id, millis(trip))).collect())
            }
            Rpc::Snapshot { vote, meta, data } => {
                let snapshot = Snapshot {
                    meta,
                    snapshot: data,
                };
                let answer = inner.raft.install_full_snapshot(vote, snapshot).await;
                Answer::Snapshot(answer.map_err(|e| stopped(&e))?)
            }
            Rpc::Transfer(rpc) => {
                let is_successor = *rpc.to_node_id() == inner.node_id;
                if is_successor {
                    let promised = inner.promise.latest().timing.lease;
                    inner.distances.inherit(asked.unwrap_or(promised));
                }
                if request.is_drained && is_successor {
                    let next = rpc.from_leader().leader_id.term.saturating_add(1);
                    inner.handed_epoch.store(next, Ordering::Relaxed);
                }
                // After a restart openraft knows of no flushed log until a heartbeat, and waits for
                // one (`ensure_log_flushed_for_transfer_leader`). But the leader sends no more.
                if is_successor && inner.log.is_on_disk(rpc.last_log_id()) {
                    let heartbeat = AppendEntriesRequest {
                        vote: *rpc.from_leader(),
                        prev_log_id: rpc.last_log_id().copied(),
                        entries: Vec::new(),
                        leader_commit: None,
                    };
                    self.append(heartbeat).await.map_err(|e| stopped(&e))?;
                }
                let answer = inner.raft.handle_transfer_leader(rpc).await;
                Answer::Transfer(answer.map_err(|e| stopped(&e))?)
            }
        };
        Ok((answer, granted))
    }

    /// Makes a promise to a leader, and returns the lease that it covers. Raft refuses a leader
    /// that gets none, because its term is over.
    async fn hear(
        &self,
        leader: &Vote,
        request: &wire::Request,
        heartbeat: Option<Arc<Heartbeat>>,
    ) -> Option<Duration> {
        let inner = &self.inner;
        let mut order = inner.promise.order.lock().await;
        if leader.leader_id.term < inner.metrics.borrow_watched().current_term {
            return None;
        }
        (inner.noticed.has_heard_leader).store(true, Ordering::Release);
        let asked = Duration::from_millis(request.asked_ms.unwrap_or(request.lease_ms));
        let granted = inner.promise.make(leader, asked, request.place);
        // The request of a newer leader may still be on its way to Raft.
        let to = (leader.leader_id.term, leader.leader_id.voted_for);
        *order = heartbeat.filter(|_| inner.promise.latest().to == Some(to));
        Some(granted)
    }

    /// Passes entries of a leader on to Raft.
    ///
    /// openraft holds its responses back while a snapshot goes to the disk: they queue behind
    /// `PurgeLog` (`condition` in its engine/command.rs). The leader's lease must not depend on
    /// this disk. So a heartbeat is answered as soon as Raft has accepted its leader.
    async fn append(
        &self,
        rpc: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendResponse, RaftError<TypeConfig>> {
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
            answer = raft.append_entries(rpc) => answer.map(AppendResponse::from),
            true = is_heard => Ok(AppendResponse::Success),
        }
    }

    /// Decides whether a request may reach Raft at all.
    async fn check(&self, request: &wire::Request) -> Result<(), Refusal> {
        let inner = &self.inner;
        let node_id = inner.node_id;
        let ours = self.cluster_id();
        // INV-RAFT-5. The sender may know this address only as that of a former member.
        if ours == request.cluster_id && self.has_expelled(request.from) {
            return Err(Refusal::Expelled);
        }
        if request.to != node_id {
            if request.to_hostname.as_ref() == Some(&inner.me.hostname) {
                *inner.noticed.misdirected_at.lock() = Some(TypeConfig::now());
            }
            return Err(Refusal::WrongNode {
                ours: node_id,
                theirs: request.to,
            });
        }
        // INV-RAFT-3
        if ours != request.cluster_id && (!ours.is_empty() || request.cluster_id.is_empty()) {
            return Err(Refusal::WrongCluster {
                ours,
                theirs: request.cluster_id.clone(),
            });
        }
        match &request.rpc {
            Rpc::PreVote(vote) | Rpc::Vote(vote) => {
                // INV-RAFT-2
                if inner.log.is_empty() && !mutated!(EmptyVotes) {
                    return Err(Refusal::NoLog { node_id });
                }
                // INV-LEASE-2
                if !vote.leadership_transfer && inner.promise.is_starting() {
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
            RaftError::APIError(
                ClientWriteError::ChangeMembershipError(
                    ChangeMembershipError::InProgress(_)
                    | ChangeMembershipError::UncommittedLeaderLog(_),
                )
                | ClientWriteError::PreconditionFailed(_),
            ) => Error::ChangeInProgress,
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

/// Returns the settings of openraft.
///
/// Its times are fixed at its start, and cannot follow the distance. So its timers are off, and
/// its limits are never reached. `heartbeat`, `succession` and `campaign` take their place.
fn raft_config() -> Result<Arc<Config>, Error> {
    const DAY_MS: u64 = 24 * 3600 * 1000;
    let config = Config {
        cluster_name: "litefs".to_owned(),
        enable_tick: false,
        // Elections have a timer of their own. With it, a lone voter would stand at once
        // (`election_wake_at` in openraft's core/raft_core.rs).
        enable_elect: false,
        heartbeat_interval: DAY_MS,
        election_timeout_min: DAY_MS + 1,
        // openraft takes entries only for this long after a majority has answered its own requests.
        election_timeout_max: 100 * 365 * DAY_MS,
        // Otherwise a leader that restarts stands at once, without the wait of INV-LEASE-2 and
        // without a pre-vote (`startup` in openraft's engine/engine_impl.rs).
        enable_leader_restore: Some(mutated!(LeaderRestored)),
        // Otherwise openraft transfers by itself, and the lease would not be surrendered first.
        removed_leader_step_down: StepDownPolicy::Never,
        // Otherwise a member whose disk was restored never gets the log again from this leader
        // (`update_conflicting` in openraft's progress/entry/update.rs).
        allow_log_reversion: Some(true),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(256),
        max_in_snapshot_log_to_keep: 64,
        purge_batch_size: 64,
        backoff: Some("20ms 40ms 80ms ...500ms".to_owned()),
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
    distances: Arc<Distances>,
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
            self.distances.keep(&view);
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
