//! What nodes say to each other: one JSON object each way, with a version, the cluster and both ends.
//!
//! JSON, because openraft's types bring serde, messages are few and small, and fields that a version does not know
//! are skipped. The version grows only when an older node would misunderstand.
//!
//! The tests hold every message to the bytes of `testdata/messages-v1.txt`. Where openraft's type
//! has other bytes, or none, this module has its own.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteResponse,
};
use serde::{Deserialize, Serialize};

use crate::member::NodeId;
use crate::raft::{LogId, SnapshotData, SnapshotMeta, TypeConfig, Vote};
use crate::storage::Identity;
use crate::timing::millis;

/// Version of the messages of this program.
const VERSION: u32 = 1;

/// A request with where it comes from and where it belongs.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Request {
    v: u32,
    pub(crate) cluster_id: String,
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
    /// Whether the sender takes the receiver for a voter.
    pub(crate) to_voter: bool,
    /// The lease that the sender counts on if the response names none; milliseconds.
    #[serde(default)]
    pub(crate) lease_ms: u64,
    /// The lease that the sender asks for; milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) asked_ms: Option<u64>,
    /// How many voters campaign before the receiver once the sender is gone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) place: Option<u32>,
    /// Of a transfer: the next leader has everything that the sender has written.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_drained: bool,
    /// The receiver's host name. Heartbeats have it only after a refusal, to save bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) to_hostname: Option<String>,
    pub(crate) rpc: Rpc,
}

/// What is asked.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Rpc {
    Append(AppendEntriesRequest<TypeConfig>),
    PreVote(VoteRequest),
    Vote(VoteRequest),
    /// Asks for the receiver's round trips. Older nodes refuse it, which does no harm.
    Probe,
    Snapshot {
        vote: Vote,
        meta: SnapshotMeta,
        data: SnapshotData,
    },
    Transfer(TransferLeaderRequest<TypeConfig>),
}

impl Rpc {
    /// Returns the epoch for which the response grants a lease, if it can.
    pub(crate) fn leased_epoch(&self) -> Option<u64> {
        match self {
            Rpc::Append(rpc) => Some(rpc.vote.leader_id.term),
            Rpc::Snapshot { vote, .. } => Some(vote.leader_id.term),
            Rpc::Vote(rpc) => Some(rpc.vote.leader_id.term),
            _ => None,
        }
    }
}

/// A request for a vote, or the question whether the receiver would give it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VoteRequest {
    pub(crate) vote: Vote,
    pub(crate) last_log_id: Option<LogId>,
    /// Whether a leader has asked for this election, and has given up its lease.
    ///
    /// openraft's request names that leader, so that a late request cannot depose a later one. The
    /// term does that here: it is the leader's plus one, and a term has only one leader.
    #[serde(default)]
    pub(crate) leadership_transfer: bool,
}

impl VoteRequest {
    /// Makes the request of an election that no leader has asked for.
    pub(crate) fn new(vote: Vote, last_log_id: Option<LogId>) -> VoteRequest {
        VoteRequest {
            vote,
            last_log_id,
            leadership_transfer: false,
        }
    }
}

impl From<openraft::raft::VoteRequest<TypeConfig>> for VoteRequest {
    fn from(rpc: openraft::raft::VoteRequest<TypeConfig>) -> VoteRequest {
        VoteRequest {
            leadership_transfer: rpc.leadership_transfer_from.is_some(),
            ..VoteRequest::new(rpc.vote, rpc.last_log_id)
        }
    }
}

/// The response to entries, or to a heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AppendResponse {
    /// The receiver has the leader's log on disk, up to the end of the request.
    Success,
    /// The receiver has it up to this entry. Version 1 allows this, and no release sends it.
    PartialSuccess(Option<LogId>),
    /// The receiver lacks the entry before those of the request.
    Conflict,
    /// The receiver has this newer vote.
    HigherVote(Vote),
}

impl From<AppendResult<TypeConfig>> for AppendResponse {
    fn from(result: AppendResult<TypeConfig>) -> AppendResponse {
        match result {
            // Raft accepts all entries or none (`append_entries` in its engine/engine_impl.rs).
            Ok(_) => AppendResponse::Success,
            // Without the hint, the leader finds the last common entry by a binary search.
            Err(AppendError::Conflict { .. }) => AppendResponse::Conflict,
            Err(AppendError::HigherVote(vote)) => AppendResponse::HigherVote(vote),
        }
    }
}

impl AppendResponse {
    /// Returns what this says about a request with the entries after `prev` up to `last`. Returns
    /// `None` if it cannot be the response to that request.
    pub(crate) fn into_result(
        self,
        prev: Option<LogId>,
        last: Option<LogId>,
    ) -> Option<AppendResult<TypeConfig>> {
        match self {
            AppendResponse::Success => Some(Ok(last)),
            AppendResponse::PartialSuccess(end) => (prev..=last).contains(&end).then_some(Ok(end)),
            AppendResponse::Conflict => {
                prev.map(|log_id| Err(AppendError::Conflict { log_id, hint: None }))
            }
            AppendResponse::HigherVote(vote) => Some(Err(AppendError::HigherVote(vote))),
        }
    }
}

/// An answer, and the lease that it grants.
pub(crate) type Reply = (Answer, Option<Duration>);

/// What is answered.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Response {
    v: u32,
    result: Result<Answer, Refusal>,
    /// The lease that the receiver of the request grants; milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    granted_ms: Option<u64>,
}

/// The answer of a node that took the request.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Answer {
    Append(AppendResponse),
    Vote(VoteResponse<TypeConfig>),
    RoundTripsMs(BTreeMap<NodeId, u64>),
    Snapshot(SnapshotResponse<TypeConfig>),
    Transfer(TransferLeaderResponse<TypeConfig>),
}

/// Why a node did not even look at a request; nothing has changed there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Refusal {
    #[error("message version {theirs} is not supported; this node uses version {ours}")]
    Version { ours: u32, theirs: u32 },
    #[error("unreadable message: {why}")]
    Unreadable { why: String },
    #[error(
        "this is cluster {ours:?}, but the message is from cluster {theirs:?}; check the peers in \
         the configuration"
    )]
    WrongCluster { ours: String, theirs: String },
    #[error(
        "this is node {ours:016X}, the message is for node {theirs:016X}; did an address change hands?"
    )]
    WrongNode { ours: NodeId, theirs: NodeId },
    #[error("node {node_id} has just started and must wait until its earlier promises expire")]
    Bound { node_id: NodeId },
    #[error("node {node_id} has no log, so it does not vote")]
    NoLog { node_id: NodeId },
    #[error(
        "node {node_id:016X} is a voter and has lost its raft log; remove its file node-id, and \
         restart it"
    )]
    LostLog { node_id: NodeId },
    #[error("the cluster has gone on without the sender")]
    Expelled,
    #[error("node {node_id} did not handle the request in time; is its disk stuck?")]
    Busy { node_id: NodeId },
    #[error("node {node_id} has stopped: {why}")]
    Stopped { node_id: NodeId, why: String },
}

impl Refusal {
    /// Returns whether it lasts until somebody sees to it.
    pub(crate) fn is_lasting(&self) -> bool {
        matches!(
            self,
            Refusal::Version { .. }
                | Refusal::WrongCluster { .. }
                | Refusal::WrongNode { .. }
                | Refusal::LostLog { .. }
        )
    }
}

/// Only what every version has.
#[derive(Deserialize)]
struct Probe {
    v: u32,
}

impl Request {
    pub(crate) fn new(
        from: &Identity,
        to: NodeId,
        to_voter: bool,
        lease_ms: u64,
        rpc: Rpc,
    ) -> Request {
        Request {
            v: VERSION,
            cluster_id: from.cluster_id.clone(),
            from: from.node_id,
            to,
            to_voter,
            lease_ms,
            asked_ms: None,
            place: None,
            is_drained: false,
            to_hostname: None,
            rpc,
        }
    }
}

/// Writes a request.
pub(crate) fn encode_request(request: &Request) -> Result<Bytes, serde_json::Error> {
    Ok(serde_json::to_vec(request)?.into())
}

/// Reads a request.
pub(crate) fn decode_request(bytes: &[u8]) -> Result<Request, Refusal> {
    decode(bytes)
}

/// Writes a response.
pub(crate) fn encode_response(reply: Result<Reply, Refusal>) -> Bytes {
    let response = Response {
        v: VERSION,
        granted_ms: reply.as_ref().ok().and_then(|reply| reply.1).map(millis),
        result: reply.map(|reply| reply.0),
    };
    match serde_json::to_vec(&response) {
        Ok(bytes) => bytes.into(),
        // No type of these can fail; and an empty answer is unreadable, that is, no answer.
        Err(error) => {
            tracing::error!(%error, "encode answer");
            Bytes::new()
        }
    }
}

/// Reads a response.
pub(crate) fn decode_reply(bytes: &[u8]) -> Result<Reply, Refusal> {
    decode::<Response>(bytes)?.into_reply()
}

impl Response {
    fn into_reply(self) -> Result<Reply, Refusal> {
        Ok((self.result?, self.granted_ms.map(Duration::from_millis)))
    }
}

/// Reads a request or a response and writes it again, for litefs/fuzz.
#[must_use]
pub fn reencode(bytes: &[u8]) -> Option<Bytes> {
    match decode_request(bytes) {
        Ok(request) => encode_request(&request).ok(),
        Err(_) => Some(encode_response(
            decode::<Response>(bytes).ok()?.into_reply(),
        )),
    }
}

fn decode<T: for<'a> Deserialize<'a>>(bytes: &[u8]) -> Result<T, Refusal> {
    let unreadable = |e: serde_json::Error| Refusal::Unreadable { why: e.to_string() };
    let probe: Probe = serde_json::from_slice(bytes).map_err(unreadable)?;
    if probe.v != VERSION {
        return Err(Refusal::Version {
            ours: VERSION,
            theirs: probe.v,
        });
    }
    serde_json::from_slice(bytes).map_err(unreadable)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A name and a message in each line, written by litefs with openraft 0.10.0-alpha.37.
    const MESSAGES: &str = include_str!("../testdata/messages-v1.txt");

    fn messages() -> impl Iterator<Item = (&'static str, &'static str)> {
        MESSAGES.lines().map(|line| line.split_once(' ').unwrap())
    }

    fn message(name: &str) -> &'static [u8] {
        messages().find(|m| m.0 == name).unwrap().1.as_bytes()
    }

    fn log_id(index: u64) -> LogId {
        LogId::new_term_index(2, index)
    }

    fn append_response(name: &str) -> AppendResponse {
        match decode_reply(message(name)) {
            Ok((Answer::Append(response), _)) => response,
            other => panic!("{name}: {other:?}"),
        }
    }

    #[test]
    fn each_message_of_version_1_is_read_and_written_with_the_same_bytes() {
        assert_eq!(messages().count(), 20);
        for (name, json) in messages() {
            assert_eq!(reencode(json.as_bytes()), Some(json.into()), "{name}");
        }
    }

    #[test]
    fn a_request_for_a_vote_says_whether_a_leader_has_asked_for_it() {
        let leader = Vote::new_committed(2, 2);
        for (name, from) in [("vote", None), ("vote_by_transfer", Some(leader))] {
            let Rpc::Vote(read) = decode_request(message(name)).unwrap().rpc else {
                panic!("{name} is no vote");
            };
            assert_eq!(read.leadership_transfer, from.is_some());
            let of_raft = openraft::raft::VoteRequest {
                vote: Vote::new(3, 1),
                last_log_id: Some(log_id(4)),
                leadership_transfer_from: from,
            };
            assert_eq!(read, of_raft.into());
        }
    }

    #[test]
    fn a_response_to_entries_means_the_same_to_both_sides() {
        let (prev, last) = (Some(log_id(2)), Some(log_id(4)));
        let conflict = AppendError::Conflict {
            log_id: log_id(2),
            hint: None,
        };
        for (name, result) in [
            ("success", Ok(last)),
            ("conflict", Err(conflict)),
            ("higher_vote", Err(AppendError::HigherVote(Vote::new(3, 2)))),
        ] {
            let read = append_response(name);
            assert_eq!(read, result.clone().into(), "{name}");
            assert_eq!(read.into_result(prev, last), Some(result), "{name}");
        }
        let partial = append_response("partial_success").into_result(prev, last);
        assert_eq!(partial, Some(Ok(Some(log_id(3)))));
    }

    #[test]
    fn a_response_that_does_not_fit_its_request_is_dropped() {
        let partial = append_response("partial_success");
        assert_eq!(partial.into_result(None, Some(log_id(2))), None);
        assert_eq!(partial.into_result(Some(log_id(4)), Some(log_id(5))), None);
        assert_eq!(append_response("conflict").into_result(None, None), None);
    }
}
