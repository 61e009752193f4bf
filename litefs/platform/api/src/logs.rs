//! The response of `GET /v1/logs`.

use serde::{Deserialize, Serialize};

use litefs_base::recent_lines::Line;

/// The path of the route.
pub const PATH: &str = "/v1/logs";

/// The response of the route.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Logs {
    /// The node's id.
    pub node: String,
    /// Whether litefs starts programs there.
    pub has_programs: bool,
    /// Whether they write to a terminal. That output is not kept.
    pub is_terminal: bool,
    /// The text of `GET /litefs/health`, if the node has a proxy.
    pub health: Option<String>,
    /// The oldest first.
    pub lines: Vec<Line>,
}
