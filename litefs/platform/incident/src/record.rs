//! The record of an incident, as `GET /v1/incidents` has it.

use serde::{Deserialize, Serialize};

use crate::LostEntry;

/// What has happened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// The primary failed, and writes stopped until there was one again.
    Failover,
    /// Too few voters reached each other to have a primary.
    LostMajority,
    /// A node had transactions that the cluster has lost.
    Divergence,
    /// A node crashed, or did not respond.
    SilentNode,
    /// The disk of a node failed.
    IllNode,
    /// The program of a node failed.
    Program,
    /// The backup failed.
    Backup,
    /// A release failed before it served. The history of releases tells that, and no fact.
    Deploy,
    /// A deploy held all writes for long, or no release took them.
    HeldWrites,
    /// A kind of a later release.
    #[serde(other)]
    Other,
}

impl Kind {
    /// Returns its name in JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Kind::Failover => "failover",
            Kind::LostMajority => "lost-majority",
            Kind::Divergence => "divergence",
            Kind::SilentNode => "silent-node",
            Kind::IllNode => "ill-node",
            Kind::Program => "program",
            Kind::Backup => "backup",
            Kind::Deploy => "deploy",
            Kind::HeldWrites => "held-writes",
            Kind::Other => "other",
        }
    }
}

/// One incident. Times are milliseconds since 1970, by the clock of the node that was asked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Incident {
    /// Eight hex digits, the same on all nodes that have the same facts.
    pub id: String,
    /// The ids that it had while a node knew fewer facts.
    #[serde(skip)]
    pub aliases: Vec<String>,
    /// The id of the fact that ended it.
    #[serde(skip)]
    pub end_id: Option<String>,
    /// Its kind.
    pub kind: Kind,
    /// What happened, in one sentence.
    pub title: String,
    /// When it began.
    pub began_ms: i64,
    /// When it ended; `None` while it lasts.
    pub ended_ms: Option<i64>,
    /// The host names of the nodes that it is about.
    pub nodes: Vec<String>,
    /// For how long the cluster took no writes, once they work again.
    pub writes_stopped_ms: Option<i64>,
    /// The time from the last commit before an outage to the first after it, if programs wrote
    /// steadily. Slow disks and the clients' own pauses make it longer than `writes_stopped_ms`.
    #[serde(default)]
    pub commit_gap_ms: Option<i64>,
    /// For how long no node served a page, once one does again. `None` if reads went on.
    #[serde(default)]
    pub pages_stopped_ms: Option<i64>,
    /// How reads and writes suffered, and what was lost.
    pub impact: String,
    /// The lost transactions that nodes have reported.
    pub lost: Vec<Lost>,
    /// What to do.
    pub advice: String,
    /// What the nodes observed, in order.
    pub timeline: Vec<Line>,
}

/// Lost transactions of one database.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lost {
    /// The host name of the node that keeps them.
    pub node: String,
    /// Which they are.
    #[serde(flatten)]
    pub entry: LostEntry,
}

/// One observation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Line {
    /// When it was made.
    pub time_ms: i64,
    /// The host name of the node that made it.
    pub node: String,
    /// What that node did or saw. Its name is the subject of the sentence.
    pub text: String,
}
