//! openraft's view of the transport.

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::OptionalSend;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, v2::RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::TypeConfigExt;
use parking_lot::{Mutex, RwLock};
use tokio::sync::oneshot;

use crate::campaign::Campaign;
use crate::member::{Member, NodeId};
use crate::mutation::mutated;
use crate::raft::{Snapshot, SnapshotData, TypeConfig, Vote};
use crate::storage::Identity;
use crate::transport::Transport;
use crate::wire::{self, Answer, Refusal, Request, Rpc};

/// All members, and whether they vote.
pub(crate) type Members = Arc<RwLock<BTreeMap<NodeId, (Member, bool)>>>;

/// What all connections of a node share.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) identity: Arc<RwLock<Identity>>,
    /// Where members are now, and which vote; openraft does not tell a connection that its peer has moved.
    pub(crate) members: Members,
    /// How long a leader may act, milliseconds.
    pub(crate) lease_ms: u64,
    /// How long a voter may take to write its vote down.
    pub(crate) vote_patience: Duration,
    pub(crate) campaign: Arc<Campaign>,
    /// Refusals that stay until somebody changes a configuration, by who refused: each is logged once.
    pub(crate) told: Arc<Mutex<BTreeMap<NodeId, String>>>,
}

impl Network {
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
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Peer;

    async fn new_client(&mut self, to: NodeId, member: &Member) -> Peer {
        Peer {
            network: self.clone(),
            to,
            member: member.clone(),
        }
    }
}

impl Peer {
    pub(crate) async fn call(
        &self,
        rpc: Rpc,
        timeout: Duration,
    ) -> Result<Answer, RPCError<TypeConfig>> {
        let (member, answer) = self.exchange(rpc, timeout).await;
        let answer = answer.map_err(|e| RPCError::Unreachable(Unreachable::new(&e)))?;
        wire::decode_response(&answer).map_err(|refusal| {
            self.network.refused_by(self.to, &member.url, &refusal);
            RPCError::Unreachable(Unreachable::new(&refusal))
        })
    }

    /// Sends a request to where the peer is now. Returns that place, and the answer.
    async fn exchange(&self, rpc: Rpc, timeout: Duration) -> (Member, io::Result<Bytes>) {
        let Network { transport, .. } = &self.network;
        let known = self.network.members.read().get(&self.to).cloned();
        let (member, is_voter) = known.unwrap_or_else(|| (self.member.clone(), false));
        let request = Request::new(
            &self.network.identity.read(),
            self.to,
            is_voter,
            self.network.lease_ms,
            rpc,
        );
        let answer = match wire::encode_request(&request) {
            Ok(request) => transport.call(self.to, &member, request, timeout).await,
            Err(error) => Err(error.into()),
        };
        (member, answer)
    }

    /// Says whether a request to the peer fails within `patience`, and not for lack of time. Its
    /// process may have ended then, or have just started.
    ///
    /// The request is a pre-vote that no node grants. So it changes nothing, and every version
    /// answers it.
    pub(crate) async fn refuses(&self, patience: Duration) -> bool {
        let me = self.network.identity.read().node_id;
        let rpc = Rpc::PreVote(VoteRequest::new(Vote::new(0, me), None));
        // The transport gets more time, because it need not tell its timeout from other errors.
        match TypeConfig::timeout(patience, self.exchange(rpc, patience * 2)).await {
            Ok((_, Ok(answer))) => wire::decode_response(&answer).is_err(),
            Ok((_, Err(error))) => error.kind() != io::ErrorKind::TimedOut,
            Err(_) => false,
        }
    }

    /// Asks whether the peer would elect this node. Once it says so, both votes are on disk.
    async fn would_elect(
        &self,
        rpc: VoteRequest<TypeConfig>,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let campaign = &self.network.campaign;
        if !campaign.turns.is_mine() {
            let why = "another candidate goes first";
            return Err(RPCError::Network(NetworkError::from_string(why)));
        }
        let (vote, own_log) = (rpc.vote, rpc.last_log_id);
        let asking = self.call(Rpc::PreVote(rpc), self.network.vote_patience);
        let preparing = async {
            match mutated!(VotesLate) {
                true => Ok(true),
                false => campaign.log.prepare_vote(&vote).await,
            }
        };
        let (answer, is_prepared) = tokio::join!(asking, preparing);
        is_prepared.map_err(|e| RPCError::Network(NetworkError::new(&e)))?;
        match answer? {
            Answer::Vote(answer) => {
                if answer.last_log_id > own_log {
                    campaign.turns.met_longer_log(self.to);
                }
                Ok(answer)
            }
            _ => Err(mismatch()),
        }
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
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RPCError<TypeConfig>> {
        match self.call(Rpc::Append(rpc), option.hard_ttl()).await? {
            Answer::Append(answer) => Ok(answer),
            _ => Err(mismatch()),
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        match self.call(Rpc::Vote(rpc), option.hard_ttl()).await? {
            Answer::Vote(answer) => Ok(answer),
            _ => Err(mismatch()),
        }
    }

    /// Asks whether the peer would elect this node. openraft drops this future after a while; the
    /// question goes on, see `campaign`.
    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let (sender, receiver) = oneshot::channel();
        let peer = self.clone();
        TypeConfig::spawn(async move {
            let vote = rpc.vote;
            let answer = peer.would_elect(rpc).await;
            let is_granted = answer.as_ref().is_ok_and(|answer| answer.vote_granted);
            if sender.send(answer).is_err() && is_granted {
                peer.network.campaign.ask_again(vote);
            }
        });
        let answer = receiver.await;
        answer.unwrap_or_else(|e| Err(RPCError::Network(NetworkError::new(&e))))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        _cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let rpc = Rpc::Snapshot {
            vote,
            meta: snapshot.meta,
            data: snapshot.snapshot,
        };
        match self.call(rpc, option.hard_ttl()).await? {
            Answer::Snapshot(answer) => Ok(answer),
            _ => Err(mismatch().into()),
        }
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        match self.call(Rpc::Transfer(rpc), option.hard_ttl()).await? {
            Answer::Transfer(answer) => Ok(answer),
            _ => Err(mismatch()),
        }
    }
}
