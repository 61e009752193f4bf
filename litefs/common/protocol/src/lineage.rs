//! Whether a node keeps its own history when another history replaces it.
//!
//! INV-LOST-3: a snapshot overwrites a database without an entry only if the sender's history is
//! shown to contain it. A lower TXID shows nothing: the sender may have been restored from a
//! backup.

use litefs_ltx::Pos;

/// Returns whether a database at `have` may have transactions that no other node has, by its role
/// and by the position `start` of the snapshot that replaces it.
pub fn is_kept(have: Pos, start: Pos, was_primary: bool) -> bool {
    let continues = have == Pos::ZERO || have == start || have.txid < start.txid;
    was_primary && have != start || have.txid > start.txid || !continues
}

/// Returns whether the other history has every transaction of a database at `have`. `fork` is the
/// newest position that both logs have. Its checksum differs from `have` if pages were lost here.
pub fn descends(have: Pos, fork: Option<Pos>) -> bool {
    fork.is_some_and(|fork| fork.txid == have.txid)
}
