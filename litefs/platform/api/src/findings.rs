//! The findings of `litefs doctor`, as they stand in `GET /v1/status`.

use serde::{Deserialize, Serialize};

/// How much a finding matters. The worse one sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// Data can be lost or exposed, or the program does not work.
    Danger,
    /// Something is slower or more fragile than it has to be. A severity of a later release counts
    /// as this one.
    #[serde(other)]
    Warning,
}

/// One thing that will cause trouble.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Finding {
    /// The name of the check, as in `doctor.ignore`.
    pub id: String,
    /// How much it matters.
    pub severity: Severity,
    /// The host names of the nodes that have it. Empty for the whole cluster, and for a file.
    pub nodes: Vec<String>,
    /// What was found.
    pub problem: String,
    /// Why that matters.
    pub reason: String,
    /// The change that ends it.
    pub fix: String,
}

impl Finding {
    /// Names the node that has this finding.
    #[must_use]
    pub fn on(self, hostname: &str) -> Finding {
        let nodes = vec![hostname.to_owned()];
        Finding { nodes, ..self }
    }
}

/// The result of a node's look at itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Checkup {
    /// The findings about its settings, its machine and its databases.
    pub findings: Vec<Finding>,
    /// Its `doctor.ignore`.
    pub ignored: Vec<String>,
    /// Whether it has seen a backup being made, if it has looked.
    pub has_backup: Option<bool>,
    /// The durability that its litefs.yml asks for, if the node may vote.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub durability: Option<String>,
    /// The kind of write forwarding that is in use: `sqlite` or `sqlite-preload`. Nodes of 0.6.0
    /// send `sqlite-blocking` for the first, and may send `sqlite-immediate`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub write_forwarding: Option<String>,
    /// The behaviour of the node's program, if the node has looked.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "conduct")]
    pub behaviour: Option<litefs_rpc::behaviour::ProgramBehaviour>,
}
