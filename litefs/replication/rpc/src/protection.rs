//! Says whether the port of a node is open to strangers.

use serde::{Deserialize, Serialize};

/// How a node guards its port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Protection {
    /// It serves everybody. Only a node of 0.6.0 can do so.
    #[serde(alias = "mixed")]
    Open,
    /// It asks for a certificate or a token.
    Tls,
}
