//! `GET /v1/status`: the cluster as the node that is asked sees it right now.
//!
//! The node asks every node it knows of, once and in parallel, for [`NodeStatus`] (`GET
//! /v1/status?only=node`), and puts the answers together. A node that does not answer is a row that
//! says so.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};

use litefs_cost::usage::Usage;
pub use litefs_incident::{Hours, Silence, Sleeper};
use serde::{Deserialize, Serialize};

use crate::backup::BackupStatus;
use crate::findings::{Checkup, Finding};
use crate::releases::NodeRelease;
use crate::summary::{Counters, DbCounts, Reading};
use crate::verdict::Verdict;
use litefs_base::entries::EntryStatus;
use litefs_base::illness::{HeldOutput, Illness};
use litefs_deploy::Releases;
use litefs_protocol::loans::lending::BlockingLoan;
use litefs_rpc::Protection;
use litefs_rpc::cluster::{DbPosition, Peer};

/// How the primary is found.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LeaseType {
    /// The configuration names it.
    Static,
    /// The candidates elect it.
    #[default]
    Raft,
}

/// Returns a node's name for people.
pub fn label(node: &Peer) -> String {
    match (node.hostname.is_empty(), node.url.is_empty()) {
        (true, _) => node.url.clone(),
        (false, true) => node.hostname.clone(),
        (false, false) => format!("{} ({})", node.hostname, node.url),
    }
}

/// The length of a node's lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LeaseLength {
    /// The lease that the node asks for as the primary, in milliseconds.
    pub ms: u64,
    /// The lease that it would need, if its `lease.ttl` is too short.
    pub needed_ms: Option<u64>,
}

/// Asks a node for its own status only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeStatus {
    /// How the primary is found.
    pub lease: LeaseType,
    /// Identity of the cluster, if it has joined one.
    #[serde(rename = "clusterID")]
    pub cluster_id: Option<String>,
    /// The node.
    pub node: Peer,
    /// Of its program.
    pub version: String,
    /// How it guards its port.
    pub protection: Protection,
    /// Whether it takes writes.
    pub is_primary: bool,
    /// Newest epoch it knows of.
    pub epoch: u64,
    /// When commits return, as the cluster agreed.
    pub durability: Option<String>,
    /// The same for single databases that have their own setting.
    #[serde(default)]
    pub database_durability: BTreeMap<String, String>,
    /// Whether a command has set the cluster's durability to `async`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_async_chosen: bool,
    /// The durability that the voters' files asked for last. Version 0.6.0 does not tell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file_durability: Option<String>,
    /// The history number, for `/v1/wait?confirmed=true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<u64>,
    /// The region whose voters are to have the primary's role; empty: none.
    #[serde(default)]
    pub preferred_region: String,
    /// The primary's home, with `lease.layout: near`. Only the primary tells.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub home: Option<litefs_rpc::layout::Home>,
    /// Members that vote.
    #[serde(default)]
    pub voters: Vec<Peer>,
    /// Members that do not vote.
    #[serde(default)]
    pub learners: Vec<Peer>,
    /// Whether voters are being changed: until that is done, it takes a majority of the old ones
    /// too.
    #[serde(default)]
    pub is_changing: bool,
    /// Its databases.
    pub databases: Vec<DbPosition>,
    /// The size of each of them, by name. Version 0.6.0 does not tell.
    #[serde(default)]
    pub database_bytes: BTreeMap<String, u64>,
    /// Of the primary: databases whose commits should wait and do not, until the programs that have
    /// them open open them again.
    #[serde(default)]
    pub unheld: Vec<String>,
    /// Who follows it, or did a moment ago.
    #[serde(default)]
    pub replicas: Vec<ReplicaSeen>,
    /// Of the primary: warnings about other clusters and other primaries among its peers.
    #[serde(default)]
    pub rivals: Vec<String>,
    /// Of the primary: the nodes that it misses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<Silence>,
    /// Of the primary: the nodes that sleep.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sleepers: Vec<Sleeper>,
    /// What `litefs doctor` has found on it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkup: Option<Checkup>,
    /// Of the primary: the deploys, if there are any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub releases: Option<Releases>,
    /// Of the primary: its backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupStatus>,
    /// How long ago it last heard a primary or was one, in milliseconds. The primary tells how long
    /// ago it heard its predecessor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub primary_heard_ms_ago: Option<u64>,
    /// Of the primary: how long ago each member last responded in this epoch, by id.
    #[serde(default)]
    pub members_heard_ms_ago: BTreeMap<String, u64>,
    /// How many databases it has, if `databases` lacks some.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub database_count: Option<usize>,
    /// With findings: the pages that its program has served most.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pages: Vec<litefs_rpc::pages::BusyPage>,
    /// The fields that its row repeats.
    #[serde(flatten)]
    pub facts: NodeFacts,
}

/// The diverged transactions of one database that a node keeps.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DbDiverged {
    /// The name of the database.
    pub database: String,
    /// Its entries in `litefs lost list`.
    pub entry_count: u64,
    /// The most transactions that were lost, if every entry knows that.
    pub tx_count: Option<u64>,
    /// Whether exactly so many were lost.
    #[serde(default)]
    pub is_exact: bool,
    /// When the node saved the oldest entry, in milliseconds since 1970.
    pub since_ms: Option<i64>,
}

/// A replica as the node that it follows sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaSeen {
    /// Its identity, 16 hex digits.
    pub id: String,
    /// Its host name.
    pub hostname: String,
    /// Whether it follows now.
    pub is_connected: bool,
    /// For how long it has followed without a break, in milliseconds. Version 0.6.0 does not tell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connected_for_ms: Option<u64>,
    /// Its introduction, if it is no member. It has an address only if the primary reached that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub introduction: Option<Introduction>,
    /// Why it is ill, if it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub illness: Option<Illness>,
    /// Whether it drains before a stop.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_draining: bool,
    /// How long ago it was last heard.
    pub heard_ms_ago: u64,
    /// The round trip to it, in milliseconds.
    #[serde(default)]
    pub round_trip_ms: Option<u64>,
    /// What it has acknowledged.
    pub databases: Vec<DbPosition>,
}

/// The body of `POST /v1/status/introduction`: a replica that is no member describes itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Introduction {
    /// The replica. With a static lease it does not know its address.
    pub node: Peer,
    /// The round trip that it has measured to the primary, in milliseconds.
    pub round_trip_ms: u64,
}

/// The state of a replica's stream from the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StreamState {
    /// It has no stream.
    Disconnected,
    /// It has not caught up since its stream began.
    CatchingUp,
    /// It has caught up on this stream before.
    Following,
    /// The status does not show the state, or a later version has named another.
    #[serde(other)]
    Unknown,
}

/// The expected result of a handoff to a member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct HandoffOutlook {
    /// Why the member cannot take the role, or would lose it at once.
    pub obstacle: Option<String>,
    /// When the role would move on by itself, and how to prevent that.
    pub next_move: Option<String>,
}

/// What a node is in its cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeRole {
    /// It takes writes.
    Primary,
    /// It votes, and may be elected.
    Voter,
    /// It follows: not a candidate, or not level yet.
    Follower,
    /// The node that was asked gets no answer from it.
    #[default]
    Unreachable,
    /// It answers, and belongs to another cluster.
    Stranger,
}

impl NodeRole {
    /// The word for it.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            NodeRole::Primary => "primary",
            NodeRole::Voter => "voter",
            NodeRole::Follower => "follower",
            NodeRole::Unreachable => "unreachable",
            NodeRole::Stranger => "stranger",
        }
    }
}

/// Answer of `GET /v1/status`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Status {
    /// How the cluster is. It is missing with `detail=nodes`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verdict: Option<Verdict>,
    /// When the node that was asked made this report, in milliseconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_ms: Option<i64>,
    /// Without a primary: how long ago any node that responds last heard one, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub primary_heard_ms_ago: Option<u64>,
    /// How the primary is found.
    pub lease: LeaseType,
    /// Identity of the cluster, if the node has joined one.
    #[serde(rename = "clusterID")]
    pub cluster_id: Option<String>,
    /// Newest epoch that was heard of.
    pub epoch: u64,
    /// When commits return; of a static lease nothing: at once.
    pub durability: Option<String>,
    /// The region whose voters are to have the primary's role; empty: none.
    pub preferred_region: String,
    /// The primary's home, with `lease.layout: near`. Only the primary tells.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub home: Option<litefs_rpc::layout::Home>,
    /// Whether voters are being changed: until that is done, it takes a majority of the old ones
    /// too.
    pub is_changing: bool,
    /// Databases whose commits should wait for other nodes and do not, until the programs that have
    /// them open open them again.
    pub unheld: Vec<String>,
    /// Addresses in `lease.peers` that are not those of members, and do not answer.
    #[serde(default)]
    pub silent_peers: Vec<String>,
    /// When the incidents of the last day began, newest first, as far as this node has heard.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub incidents_ms: Vec<i64>,
    /// How many more voters may fail before no majority is left; negative without a majority.
    /// Nothing with a static lease.
    #[serde(default)]
    pub failure_tolerance: Option<i64>,
    /// Former members that left or fell silent. They join again by themselves.
    #[serde(default)]
    pub departed: Vec<Peer>,
    /// Nodes that the primary no longer hears, and that were not stopped, replaced or dismissed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<Silence>,
    /// Warnings about other clusters and other primaries among the primary's peers.
    #[serde(default)]
    pub rivals: Vec<String>,
    /// The findings of `litefs doctor`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub findings: Option<Vec<Finding>>,
    /// The primary's backup, if it makes one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupStatus>,
    /// The deploys, if there are any. They are missing with `detail=nodes`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub releases: Option<Releases>,
    /// The node that was asked.
    pub asked: String,
    /// The primary, if one answers.
    pub primary: Option<String>,
    /// All nodes.
    pub nodes: Vec<NodeRow>,
    /// All databases, or with `detail=summary` some.
    pub databases: Vec<DbRow>,
    /// With `detail=summary`: how many there are.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub database_counts: Option<DbCounts>,
    /// With `detail=summary`: the busiest pages of all nodes that respond.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pages: Vec<litefs_rpc::pages::BusyPage>,
    /// With `detail=summary`: sentences that say which requests `pages` lacks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub page_gaps: Vec<String>,
}

impl Status {
    /// Returns the regions whose loss stops writes, although that of any one node does not.
    pub fn vital_regions(&self) -> Vec<&str> {
        let margin = self.failure_tolerance.unwrap_or_default();
        let counts = |row: &&NodeRow| row.votes && row.role != NodeRole::Unreachable;
        let mut votes: BTreeMap<&str, i64> = BTreeMap::new();
        for row in self.nodes.iter().filter(counts) {
            *votes.entry(&row.node.region).or_default() += 1;
        }
        votes.retain(|region, count| !region.is_empty() && (1..*count).contains(&margin));
        votes.into_keys().filter(|_| !self.is_changing).collect()
    }

    /// Returns whether the cluster or any of its databases uses the durability level `level`.
    pub fn uses(&self, level: &str) -> bool {
        let of_databases = self.databases.iter().map(|db| &db.durability);
        (of_databases.chain([&self.durability])).any(|used| used.as_deref() == Some(level))
    }
}

/// The fields that [`NodeStatus`] and [`NodeRow`] share. Both have them as their own, in JSON and
/// through `Deref`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeFacts {
    /// Whether it votes without storing databases.
    #[serde(default)]
    pub is_witness: bool,
    /// Whether it says that it may be elected.
    #[serde(default)]
    pub candidate: bool,
    /// Whether it has the section `sleep`, and so may end while it has no clients.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_sleep: bool,
    /// For how long it has run, in milliseconds. Version 0.6.0 does not tell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub up_ms: Option<u64>,
    /// Its lease, if it takes part in elections.
    #[serde(default)]
    pub lease_length: Option<LeaseLength>,
    /// How old its state is at most, in milliseconds; unknown before it has had all of a primary's.
    pub lag_ms: Option<u64>,
    /// Why it is ill, if it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub illness: Option<Illness>,
    /// The entries of its `exec`, once they may start.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub programs: Vec<EntryStatus>,
    /// Its release, if it takes part in deploys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<NodeRelease>,
    /// Why it cannot respond, if it holds the output of its programs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held_output: Option<HeldOutput>,
    /// For how long all requests to its proxy have failed, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failing_for_ms: Option<u64>,
    /// The databases that it has lent, and for which writers have waited too long.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub blocking_loans: Vec<BlockingLoan>,
    /// Whether it drains before a stop.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_draining: bool,
    /// Databases that were copied to it while another was the primary, and that no other node has.
    #[serde(default)]
    pub local: Vec<String>,
    /// Names of databases that a file has there which is not replicated: SQLite cannot read it, or
    /// it is a part of a database.
    #[serde(default)]
    pub replaced: Vec<String>,
    /// Databases with pages that are damaged on its disk and not healed yet, and how many.
    #[serde(default)]
    pub damaged: BTreeMap<String, usize>,
    /// Other paths in its mount that are not replicated, each with the cause and the remedy.
    #[serde(default)]
    pub unreplicated: BTreeMap<String, String>,
    /// The state that its programs keep outside the mount, by its place, if it watches programs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outside: Option<BTreeMap<String, litefs_rpc::behaviour::Written>>,
    /// It has missed writes of its programs, so `outside` may lack places.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub misses_writes: bool,
    /// One of them was reported to it, and it could not read which file that was.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_unreadable_write: bool,
    /// Its replicated files, if it has the section `files` or needs it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<crate::files::FilesStatus>,
    /// For how long it has been ill, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ill_for_ms: Option<u64>,
    /// The free space on the disk of its `data.dir`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub free_bytes: Option<u64>,
    /// The diverged transactions that it keeps, if it tells.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub diverged: Option<Vec<DbDiverged>>,
    /// With `detail=usage`: its machine and its counters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usage: Option<Usage>,
    /// With `detail=history`: its counters of the last minutes, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub readings: Vec<Reading>,
    /// With `detail=summary`: what it has counted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub counters: Option<Counters>,
}

impl Deref for NodeStatus {
    type Target = NodeFacts;

    fn deref(&self) -> &NodeFacts {
        &self.facts
    }
}

impl Deref for NodeRow {
    type Target = NodeFacts;

    fn deref(&self) -> &NodeFacts {
        &self.facts
    }
}

impl DerefMut for NodeRow {
    fn deref_mut(&mut self) -> &mut NodeFacts {
        &mut self.facts
    }
}

/// A node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeRow {
    /// Its identity, address and settings. Unknown fields are empty.
    #[serde(flatten)]
    pub node: Peer,
    /// Its description.
    pub role: NodeRole,
    /// Whether it votes, also while it cannot be reached.
    pub votes: bool,
    /// Whether it is a member without a vote, which gets one when it is needed.
    #[serde(default)]
    pub stands_by: bool,
    /// The round trip from the node that was asked, in milliseconds.
    #[serde(default)]
    pub round_trip_ms: Option<u64>,
    /// The same from the primary, for a node that only the primary knows. A summary has it for all.
    #[serde(default)]
    pub primary_round_trip_ms: Option<u64>,
    /// Of its program.
    pub version: Option<String>,
    /// How it guards its port, if it was asked.
    #[serde(default)]
    pub protection: Option<Protection>,
    /// The kind of write forwarding that it uses, if it has told its findings.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub write_forwarding: Option<String>,
    /// Why it is unreachable or a stranger.
    pub error: Option<String>,
    /// Of an unreachable node: how long ago the primary last heard it, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub heard_ms_ago: Option<u64>,
    /// Of an unreachable node that sleeps: its hours up to now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub asleep: Option<Hours>,
    /// Of a replica that responds while a primary does: the state of its stream.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stream: Option<StreamState>,
    /// Of a member that responds, and stores databases: what would follow a handoff to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub handoff: Option<HandoffOutlook>,
    /// The fields that it has told. They are empty if it was not heard.
    #[serde(flatten)]
    pub facts: NodeFacts,
}

impl NodeRow {
    /// Returns whether the node has told its own status.
    #[must_use]
    pub fn has_responded(&self) -> bool {
        self.protection.is_some()
    }
}

/// A database on all nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DbRow {
    /// Its name.
    pub name: String,
    /// When commits of it return.
    pub durability: Option<String>,
    /// Its size on the primary, or without one that of the newest copy, if a node tells.
    #[serde(default)]
    pub bytes: Option<u64>,
    /// Where it is, in the order of the nodes.
    pub copies: Vec<DbCopy>,
}

/// A database on one node, held against the primary's.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DbCopy {
    /// Identity of the node.
    pub node: String,
    /// Its host name.
    pub hostname: String,
    /// TXID and checksum; nothing if the node does not have the database.
    pub pos: Option<String>,
    /// Transactions that the primary has and the node does not, if a primary answers.
    pub behind: Option<u64>,
    /// The same in milliseconds: how old its state of this database is at most.
    pub lag_ms: Option<u64>,
    /// At the same TXID with other contents.
    pub differs: bool,
}

/// How much a status tells: the query's `detail`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Detail {
    /// No databases and no findings, which is quick however many databases there are.
    Nodes,
    /// The same, with the counters from which `litefs cost` predicts.
    Usage,
    /// The same, with the readings that the dashboard's charts begin with.
    History,
    /// No findings.
    Databases,
    /// Each node first repeats all checks of `litefs doctor`.
    Checked,
    /// The usual with few databases, and with counters: see [`crate::summary`].
    Summary,
    /// The nodes, the databases, and recent findings.
    #[default]
    #[serde(other)]
    Usual,
}

impl Detail {
    /// Returns whether the status lists the databases.
    #[must_use]
    pub fn has_databases(self) -> bool {
        !matches!(self, Detail::Nodes | Detail::Usage | Detail::History)
    }

    /// Returns whether the status has the findings of `litefs doctor`.
    #[must_use]
    pub fn has_findings(self) -> bool {
        self.has_databases() && self != Detail::Databases
    }

    /// Returns its part of a query.
    #[must_use]
    pub fn query(self) -> &'static str {
        match self {
            Detail::Nodes => "detail=nodes",
            Detail::Usage => "detail=usage",
            Detail::History => "detail=history",
            Detail::Databases => "detail=databases",
            Detail::Checked => "detail=checked",
            Detail::Summary => "detail=summary",
            Detail::Usual => "detail=usual",
        }
    }
}
