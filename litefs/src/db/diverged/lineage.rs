//! Whether a node keeps its own history when another history replaces it.

use ltx::Pos;

/// Returns whether a database at `have` is saved as diverged before a snapshot at `start` replaces
/// it. It may have transactions that no other node has.
pub(crate) fn is_kept(have: Pos, start: Pos, was_primary: bool) -> bool {
    let continues = have == Pos::ZERO || have == start || have.txid < start.txid;
    was_primary && have != start || have.txid > start.txid || !continues
}
