//! The body of `POST /v1/illness`.

use serde::{Deserialize, Serialize};

use litefs_base::illness::Illness;

/// The body of the request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Identity of the node's cluster, if it has joined one.
    #[serde(rename = "clusterID")]
    pub cluster_id: Option<String>,
    /// Identity of the node, 16 hex digits.
    pub node: String,
    /// Nothing if the node is well again.
    pub illness: Option<Illness>,
    /// Whether it drains before a stop.
    #[serde(
        default,
        rename = "isDraining",
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub is_draining: bool,
}
