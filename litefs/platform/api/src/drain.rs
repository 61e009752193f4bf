//! The response of `POST` and `DELETE /v1/drain`.

use serde::{Deserialize, Serialize};

/// The response of both routes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Drained {
    /// The node's host name.
    pub node: String,
    /// Whether the node drains now.
    pub is_draining: bool,
    /// Whether the node can stop without harm to clients, the cluster and the backup.
    pub is_safe_to_stop: bool,
    /// Why it cannot, and what to do.
    pub obstacles: Vec<String>,
}
