//! Decides whether one copy of a database continues the history of another.

use ltx::Pos;

/// How a replica comes to where its primary is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lead {
    /// It is there.
    CaughtUp,
    /// By what the log has after its position, if that [`joins`].
    Log,
    /// It is not in this history: only by pages.
    Snapshot,
}

/// Decides by what a replica at `after` is led to `end`.
pub(crate) fn lead(after: Pos, end: Pos) -> Lead {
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
pub(crate) fn joins(after: Pos, begin: Pos) -> bool {
    begin.txid != after.txid || begin == after
}
