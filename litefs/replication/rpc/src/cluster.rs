//! The messages of elections, and of changes of the members.

use serde::{Deserialize, Serialize};

use super::error::NodeError;
use litefs_base::illness::Illness;
use litefs_protocol::witness::Witnessed;

/// A node as others see it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Peer {
    /// Its identity, 16 hex digits.
    pub id: String,
    /// Its host name.
    pub hostname: String,
    /// Where its API is reached.
    pub url: String,
    /// Where it is; may be empty.
    #[serde(default)]
    pub region: String,
    /// Candidates with a higher one are preferred.
    #[serde(default)]
    pub priority: u32,
}

/// Answer of `GET /v1/cluster`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Overview {
    /// Identity of the cluster, if this node has joined one.
    #[serde(rename = "clusterID")]
    pub cluster_id: Option<String>,
    /// This node.
    pub node: Peer,
    /// Whether it may be elected.
    pub candidate: bool,
    /// Whether it votes without storing databases.
    #[serde(default)]
    pub is_witness: bool,
    /// Whether it is a member of the cluster that elects.
    pub is_member: bool,
    /// Newest epoch it knows of.
    pub epoch: u64,
    /// Newest epoch of which it has all that the primary began with.
    pub accepted_epoch: u64,
    /// The primary, if it knows one that takes writes or is about to.
    pub primary: Option<Peer>,
    /// Whether this node takes writes.
    pub is_primary: bool,
    /// Members that vote.
    pub voters: Vec<Peer>,
    /// Members that stand by, or do not vote yet.
    pub learners: Vec<Peer>,
    /// Whether voters are being changed: until that is done, it takes a majority of the old ones
    /// too.
    #[serde(default)]
    pub is_changing: bool,
    /// How many databases it has.
    pub database_count: u64,
    /// Databases whose commits should wait and do not here, until the programs that have them open
    /// open them again.
    #[serde(default)]
    pub unheld: Vec<String>,
    /// The nodes that its `lease.peers` names, while it is no member. Nothing from versions that do
    /// not tell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peers: Option<Vec<NamedPeer>>,
    /// Whether it keeps the primary's role until a command has ended: a setup command of its
    /// `exec`, or `litefs run -promote`.
    #[serde(default)]
    pub is_in_setup: bool,
    /// Why it is ill, if it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub illness: Option<Illness>,
    /// Whether it drains before a stop.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_draining: bool,
    /// The databases that it has from LiteFS 0.5, until it has met its first primary.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub adopted: Vec<DbPosition>,
    /// Whether `litefs adopt --nothing` has run on it. Only a node that is no member tells.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub adopts_nothing: bool,
    /// The sum of the TXIDs of its databases.
    pub txid_sum: u64,
    /// Its process.
    pub process: Process,
    /// The ids of the nodes that have followed this node, and have lately asked it to join.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub newcomers: Vec<String>,
    /// Whether the former member that the request names may join again without an operator.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_return: bool,
    /// It is always true. A primary of 0.6.0 refuses `durability: gated` without it.
    #[serde(default)]
    pub knows_gated: bool,
    /// The durability that its litefs.yml asks for. Version 0.6.0 does not tell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file_durability: Option<String>,
    /// Its section `files`, if it has one and its version knows it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<String>,
    /// How well its program would serve if it had the primary's role.
    #[serde(default)]
    pub fitness: litefs_protocol::admission::Fitness,
    /// Whether the cluster replicates files, and this node lacks the section.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_files: bool,
    /// Its volume, if it has the section and its version tells.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub room: Option<litefs_base::room::Room>,
    /// Whether it wants a vote, and no majority has reached it at its address since its start.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unreached: bool,
    /// Whether it has just started, and could take the primary's role within that start.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_arriving: bool,
    /// The release that was current when it last chose the voters; empty if it never has. Nothing
    /// from a node whose choice does not follow the release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seated_release: Option<String>,
}

impl Overview {
    /// Returns whether the node would keep the primary's role, and could be followed.
    #[must_use]
    pub fn is_willing(&self) -> bool {
        self.candidate
            && !self.is_draining
            && !self.process.is_leaving
            && !self.lacks_files
            && !self.is_unreached
    }

    /// Returns the newest epoch that the node knows of, by Raft or by its databases.
    #[must_use]
    pub fn newest_epoch(&self) -> u64 {
        self.epoch.max(self.process.seen_epoch)
    }

    /// Returns how far its databases have come. Higher is newer.
    #[must_use]
    pub fn progress(&self) -> (u64, u64) {
        (self.accepted_epoch, self.txid_sum)
    }
}

/// The process of a node, from its start to its end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Process {
    /// A random number of each start, 16 hex digits.
    pub instance: String,
    /// How long it has run, in milliseconds.
    pub uptime_ms: u64,
    /// Whether it takes part in its cluster. A node at a new address must first show that it is no
    /// copy.
    pub is_settled: bool,
    /// Whether it has had everything that its primary had, once.
    pub is_ready: bool,
    /// Whether it is stopping.
    pub is_leaving: bool,
    /// The newest epoch that its databases have seen.
    pub seen_epoch: u64,
    /// The term and the index of the last entry in its Raft log.
    pub log_end: Option<(u64, u64)>,
    /// Version 0.4.0 does not tell.
    #[serde(default)]
    pub deployment: crate::layout::Deployment,
}

/// A node that another one names in its `lease.peers`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedPeer {
    /// Where it is reached.
    pub url: String,
    /// Its identity, 16 hex digits, once it has answered.
    pub id: Option<String>,
}

/// Body of `POST /v1/cluster/fence`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FenceRequest {
    /// Identity of the cluster.
    #[serde(rename = "clusterID")]
    pub cluster_id: String,
    /// The epoch that begins.
    pub epoch: u64,
    /// Whose it is, 16 hex digits.
    pub node: String,
}

/// What a node has: answer of `POST /v1/cluster/fence`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FenceReply {
    /// Which node, 16 hex digits.
    pub node: String,
    /// Newest epoch of which it has all that the primary began with.
    pub accepted_epoch: u64,
    /// Its databases.
    pub databases: Vec<FencedDb>,
    /// There are others that it cannot read.
    #[serde(default)]
    pub is_damaged: bool,
    /// The note of a witness. Other nodes have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub witnessed: Option<Witnessed>,
}

/// Where a database is on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FencedDb {
    /// Its name.
    pub name: String,
    /// TXID and checksum, as in the `-pos` file.
    pub pos: String,
    /// Epoch of its last transaction.
    pub epoch: u64,
    /// The epoch in which that transaction was committed, if the node knows. `epoch` may be later.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub made_in: Option<u64>,
    /// The transactions after this TXID are a borrower's, and no primary has accepted them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disowned_after: Option<u64>,
    /// The transactions after this TXID are of an epoch that the node has not accepted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unaccepted_after: Option<u64>,
}

/// Body of `POST /v1/cluster/join`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct JoinRequest {
    /// Identity of the cluster, if the node has joined one before.
    #[serde(rename = "clusterID")]
    pub cluster_id: Option<String>,
    /// The node.
    pub node: Peer,
}

/// Answer of `POST /v1/cluster/join`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct JoinReply {
    /// Identity of the cluster.
    #[serde(rename = "clusterID")]
    pub cluster_id: String,
}

/// Body of `POST /v1/cluster/invite`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Invitation {
    /// Identity of the cluster.
    #[serde(rename = "clusterID")]
    pub cluster_id: String,
    /// Where its primary is.
    pub url: String,
}

/// Answer of `POST /v1/cluster/add`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Added {
    /// The node.
    pub node: Peer,
    /// Whether it will vote once it has caught up. Otherwise it only follows.
    pub is_candidate: bool,
}

/// The route by which a command keeps the primary's role on its node.
pub const HOLD_PATH: &str = "/v1/cluster/hold";
/// The route by which a command keeps its node awake.
pub const AWAKE_PATH: &str = "/v1/sleep/hold";
/// The protocol of those connections, on which nothing is sent.
pub const HOLD_PROTOCOL: &str = "litefs-hold/1";
/// Why a handoff is refused meanwhile.
pub const HELD: &str = "the primary runs a command that needs its role";
/// The refusal of a node that has just handed its role on, or is still taking it over.
pub const MOVED: &str = "this node is not the primary";

/// Reads an identity as `/v1/cluster` shows it.
///
/// # Errors
/// It is not a hexadecimal number.
pub fn parse_id(text: &str) -> Result<u64, NodeError> {
    u64::from_str_radix(text, 16).map_err(|_| NodeError::BadNodeId(text.chars().take(40).collect()))
}

/// Writes an identity.
#[must_use]
pub fn show_id(id: u64) -> String {
    format!("{id:016X}")
}

/// A database on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DbPosition {
    /// Its name.
    pub name: String,
    /// TXID and checksum, as in the `-pos` file.
    pub pos: String,
    /// When its last transaction was committed, by the primary's clock, in milliseconds since 1970;
    /// 0 if unknown.
    #[serde(default)]
    pub committed_ms: i64,
}

/// Says what to do about a node of another cluster. The counts are of databases.
#[must_use]
pub fn two_clusters(theirs: &str, their_count: u64, own_count: u64) -> String {
    let remedy = match (their_count, own_count) {
        (0, 1..) => "give that node an empty data directory",
        (1.., 0) => "give this node an empty data directory, and leave that one as it is",
        _ => {
            "keep the one whose data you need. Export the databases of the other, and only then \
             give its nodes empty data directories"
        }
    };
    format!(
        "it belongs to cluster {theirs} and has {their_count} databases; this node is of another \
         cluster and has {own_count}. If the two clusters are meant to be apart, correct \
         lease.peers. If not, {remedy}"
    )
}

/// The part of `GET /v1/status?only=node` that says where a node's databases are.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Positions {
    /// Identity of the cluster, if the node has joined one.
    #[serde(rename = "clusterID")]
    pub cluster_id: Option<String>,
    /// Whether it takes writes.
    pub is_primary: bool,
    /// Newest epoch it knows of.
    pub epoch: u64,
    /// Its databases.
    pub databases: Vec<DbPosition>,
}
