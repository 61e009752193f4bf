//! The verdict on a cluster, as it stands in `GET /v1/status`. `doctor::verdict` decides it.

use serde::{Deserialize, Serialize};

/// How a cluster is, and what is wrong with it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Verdict {
    /// The state that the worst problem causes.
    pub state: State,
    /// The problems, the worst first.
    pub problems: Vec<Problem>,
}

/// How a cluster is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// The node that was asked finds no primary that can write, or the site serves no page.
    Down,
    /// No problem needs the operator.
    Healthy,
    /// Writes work, and a problem needs the operator. A state of a later release counts as this one.
    #[serde(other)]
    Degraded,
}

/// One thing that is wrong now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Problem {
    /// The name of the rule that found it, for programs.
    pub kind: String,
    /// The state that it causes. A problem that leaves the cluster healthy is a note.
    pub state: State,
    /// What is wrong, and what to do.
    pub text: String,
    /// When it began, in milliseconds since 1970, if a node knows that.
    #[serde(default)]
    pub since_ms: Option<i64>,
    /// The ids of the nodes that have it. Empty for the whole cluster.
    #[serde(default)]
    pub nodes: Vec<String>,
    /// The databases that have it.
    #[serde(default)]
    pub databases: Vec<String>,
}
