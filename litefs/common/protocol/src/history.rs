//! Decides whether one copy of a database continues the history of another.

use litefs_ltx::Pos;

/// How a replica comes to where its primary is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lead {
    /// It is there.
    CaughtUp,
    /// It needs the records after its position, if the first one [`joins`].
    Log,
    /// It has diverged, and needs a snapshot.
    Snapshot,
}

/// Decides how a replica at `after` catches up to `end`.
pub fn lead(after: Pos, end: Pos) -> Lead {
    if after == end {
        Lead::CaughtUp
    } else if after.txid >= end.txid {
        Lead::Snapshot
    } else {
        Lead::Log
    }
}

/// Returns whether a record that begins at `begin` may follow `after`. The replica itself checks a
/// record that begins earlier.
pub fn joins(after: Pos, begin: Pos) -> bool {
    begin.txid != after.txid || begin == after
}
