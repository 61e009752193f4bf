//! The setting `durability`. Raft stores it, so its JSON must stay readable.

use serde::{Deserialize, Serialize};

/// When a commit may be acknowledged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Durability {
    /// At once; what no other node has yet is lost with the primary's disk.
    #[default]
    Async,
    /// At once, but commits stall once no other voter has acknowledged for so long.
    Bounded {
        /// Milliseconds.
        ms: u64,
        /// Transactions.
        transactions: u64,
    },
    /// Once a majority of voters has it on disk.
    Quorum,
    /// At once, but the output of programs waits until a majority of voters has it on disk.
    Gated,
}
