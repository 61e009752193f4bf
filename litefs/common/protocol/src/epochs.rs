//! Decides what a node may accept, start and continue in each epoch.

use litefs_mutation::mutated;

/// Returns whether something a primary of epoch `sent` sent may be taken where `seen` is the
/// highest epoch known.
pub fn may_take(sent: u64, seen: u64) -> bool {
    sent >= seen || mutated!(LowerEpochTaken)
}

/// Returns whether a node may accept an epoch. It may not once it has reported its accepted epoch
/// to the winner of a newer one (INV-ACCEPT-1).
pub fn may_accept(epoch: u64, seen: u64) -> bool {
    epoch >= seen || mutated!(AcceptedLate)
}

/// Returns whether the winner of an epoch finds all commits of the former primary in any majority,
/// because that drained them before it passed the lead on. A leader that never opened its epoch
/// passes the lead on too, and has drained nothing.
pub fn is_handed(epoch: u64, was_passed_on: bool, accepted: u64) -> bool {
    was_passed_on && accepted + 1 == epoch
}

/// Returns whether a commit that is logged may wait for a quorum. `primary` is that of which this
/// node is the primary after it was logged: once it is fenced, and has said what it has, others do
/// not know of what comes after.
pub fn may_commit(epoch: u64, primary: Option<u64>) -> bool {
    primary == Some(epoch) || mutated!(CommitAfterFence)
}
