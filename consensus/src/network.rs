//! Requests to other members, and openraft's view of the transport.
//!
//! Each response passes here, so this module takes the samples of `distance` and the grants of
//! `lease`. It sets the time limits too: those of openraft do not follow the distance.

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use litefs_mutation::mutated;
use openraft::OptionalSend;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, v2::RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteResponse,
};
use openraft::type_config::TypeConfigExt;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use crate::distance::Distances;
use crate::lease::{Grant, Leases};
use crate::member::{Member, NodeId};
use crate::promise::Promise;
use crate::raft::{RaftInstant, Snapshot, SnapshotData, TypeConfig, Vote};
use crate::storage::{Identity, LogStore};
use crate::timing::millis;
use crate::transport::Transport;
use crate::wire::{self, Answer, AppendResponse, Refusal, Request, Rpc, VoteRequest};

/// All members, and whether they vote.
pub(crate) type Members = Arc<RwLock<BTreeMap<NodeId, (Member, bool)>>>;

/// What all connections of a node share.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) identity: Arc<RwLock<Identity>>,
    /// Where members are now, and which vote. Each request looks its receiver up here.
    pub(crate) members: Members,
    pub(crate) distances: Arc<Distances>,
    pub(crate) leases: Arc<Leases>,
    pub(crate) promise: Arc<Promise>,
    pub(crate) log: LogStore,
    /// Whether the transfer that this node has begun last is a drained one.
    pub(crate) is_drained: Arc<AtomicBool>,
    /// Whether another node has said that this one is expelled.
    pub(crate) is_expelled: watch::Sender<bool>,
    /// Refusals that stay until somebody changes a configuration, by who refused: each is logged once.
    pub(crate) told: Arc<Mutex<BTreeMap<NodeId, String>>>,
}

impl Network {
    /// Returns the way to a member.
    pub(crate) fn peer(&self, to: NodeId) -> Peer {
        Peer {
            network: self.clone(),
            to,
            member: Member::default(),
            place: None,
        }
    }

    /// Keeps this node from electing another while its own election is open.
    pub(crate) fn promise_own_vote(&self, vote: &Vote) {
        let lease = self.distances.timing().lease;
        self.promise.make(vote, lease, None);
    }

    /// Logs why a peer does not take this node's messages: as a warning if that does not pass by itself.
    fn refused_by(&self, to: NodeId, url: &str, refusal: &Refusal) {
        let text = refusal.to_string();
        let is_new = refusal.is_lasting() && {
            let before = self.told.lock().insert(to, text.clone());
            before.as_ref() != Some(&text)
        };
        match is_new {
            true => tracing::warn!(
                url,
                refusal = text,
                "another node refuses this node's election messages"
            ),
            false => tracing::debug!(url, refusal = text, "peer refused"),
        }
    }
}

/// The way to one peer.
#[derive(Clone)]
pub(crate) struct Peer {
    network: Network,
    to: NodeId,
    member: Member,
    place: Option<u32>,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Peer;

    async fn new_client(&mut self, to: NodeId, member: &Member) -> Peer {
        Peer {
            member: member.clone(),
            ..self.peer(to)
        }
    }
}

impl Peer {
    /// Tells the peer in each request how many voters campaign before it.
    pub(crate) fn at_place(self, place: Option<u32>) -> Peer {
        Peer { place, ..self }
    }

    pub(crate) async fn call(
        &self,
        rpc: Rpc,
        timeout: Duration,
    ) -> Result<Answer, RPCError<TypeConfig>> {
        let answer = self.exchange(rpc, timeout).await;
        let answer = answer.map_err(|e| RPCError::Unreachable(Unreachable::new(&e)))?;
        answer.map_err(|refusal| {
            let url = self.located().0.url;
            self.network.refused_by(self.to, &url, &refusal);
            RPCError::Unreachable(Unreachable::new(&refusal))
        })
    }

    /// Returns where the peer is now, and whether it votes.
    fn located(&self) -> (Member, bool) {
        let known = self.network.members.read().get(&self.to).cloned();
        known.unwrap_or_else(|| (self.member.clone(), false))
    }

    /// Sends a request, and notes what the response says about the distance and the lease.
    pub(crate) async fn exchange(
        &self,
        rpc: Rpc,
        timeout: Duration,
    ) -> io::Result<Result<Answer, Refusal>> {
        let Network {
            transport,
            distances,
            ..
        } = &self.network;
        let (member, is_voter) = self.located();
        let (configured, asked) = (distances.configured(), distances.asked_lease());
        let epoch = rpc.leased_epoch();
        let identity = self.network.identity.read().clone();
        let mut request = Request::new(&identity, self.to, is_voter, millis(configured), rpc);
        (request.asked_ms, request.place) = (epoch.map(|_| millis(asked)), self.place);
        if matches!(request.rpc, Rpc::Transfer(_)) {
            request.asked_ms = Some(millis(distances.timing().lease));
            request.is_drained = self.network.is_drained.load(Ordering::Relaxed);
        }
        let is_refused = self.network.told.lock().contains_key(&self.to);
        request.to_hostname = (is_refused || epoch.is_none()).then(|| member.hostname.clone());
        let is_heartbeat = matches!(&request.rpc, Rpc::Append(rpc) if rpc.entries.is_empty());
        let request = wire::encode_request(&request)?;
        let sent = TypeConfig::now();
        let bytes = match is_heartbeat {
            true => transport.beat(self.to, &member, request, timeout).await?,
            false => transport.call(self.to, &member, request, timeout).await?,
        };
        distances.answered(self.to, TypeConfig::now() - sent);
        let reply = wire::decode_reply(&bytes);
        if matches!(reply, Err(Refusal::Expelled)) {
            self.network.is_expelled.send_replace(true);
        }
        Ok(reply.map(|(answer, granted)| {
            let granted = match answer {
                Answer::Append(AppendResponse::HigherVote(_)) => None,
                Answer::Append(_) if mutated!(LeaseAsAsked) => Some(asked),
                // An older node grants the configured lease, or refuses the request.
                Answer::Append(_) => granted.or(Some(configured)),
                _ => granted,
            };
            if let Some((epoch, lease)) = epoch.zip(granted.map(|lease| lease.min(asked))) {
                let grant = Grant { sent, lease };
                self.network.leases.granted(epoch, self.to, grant);
            }
            answer
        }))
    }

    /// Says whether a request to the peer fails before `deadline`, and not for lack of time. Its
    /// process may have ended then, or have just started.
    ///
    /// The request is a pre-vote that no node grants. So it changes nothing, and every version
    /// answers it.
    pub(crate) async fn refuses(&self, deadline: RaftInstant) -> bool {
        let me = self.network.identity.read().node_id;
        let rpc = Rpc::PreVote(VoteRequest::new(Vote::new(0, me), None));
        // The transport gets more time, because it need not tell its timeout from other errors.
        let asking = self.exchange(rpc, self.network.distances.patience() * 2);
        match TypeConfig::timeout_at(deadline, asking).await {
            Ok(Ok(answer)) => answer.is_err(),
            Ok(Err(error)) => error.kind() != io::ErrorKind::TimedOut,
            Err(_) => false,
        }
    }

    /// Waits until this node's vote for itself is on disk. It answers no other candidate meanwhile.
    async fn keep_own_vote(&self, vote: &Vote) -> io::Result<()> {
        let _order = self.network.promise.order.lock().await;
        if !mutated!(OwnVoteNotAwaited) {
            self.network.log.flush().await?;
        }
        self.network.promise_own_vote(vote);
        Ok(())
    }

    fn patience(&self) -> Duration {
        self.network.distances.patience()
    }
}

fn mismatch() -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::from_string("answer to another question"))
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let (prev, last) = (rpc.prev_log_id, rpc.last_log_id());
        match self.call(Rpc::Append(rpc), self.patience()).await? {
            Answer::Append(answer) => answer.into_result(prev, last).ok_or_else(mismatch),
            _ => Err(mismatch()),
        }
    }

    /// Asks for a vote while this node's own goes to the disk. Raft counts that one already, so it
    /// gets no response before the disk has it (INV-RAFT-1).
    async fn vote(
        &mut self,
        rpc: openraft::raft::VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let vote = rpc.vote;
        let asking = self.call(Rpc::Vote(rpc.into()), self.patience() * 4);
        let (answer, kept) = tokio::join!(biased; asking, self.keep_own_vote(&vote));
        kept.map_err(|e| RPCError::Network(NetworkError::new(&e)))?;
        match answer? {
            Answer::Vote(answer) => Ok(answer),
            _ => Err(mismatch()),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        _cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let rpc = Rpc::Snapshot {
            vote,
            meta: snapshot.meta,
            data: snapshot.snapshot,
        };
        match self.call(rpc, self.patience()).await? {
            Answer::Snapshot(answer) => Ok(answer),
            _ => Err(mismatch().into()),
        }
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        match self.call(Rpc::Transfer(rpc), self.patience()).await? {
            Answer::Transfer(answer) => Ok(answer),
            _ => Err(mismatch()),
        }
    }
}
