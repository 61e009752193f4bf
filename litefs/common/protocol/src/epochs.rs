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

/// Returns in which epoch a node may act as the primary: `lease` is what Raft says, `given_up` the
/// last epoch of which it gave the role away.
pub fn leased_epoch(lease: Option<u64>, given_up: u64, seen: u64) -> Option<u64> {
    lease.filter(|epoch| given_up < *epoch && seen <= *epoch)
}

/// Returns whether the winner of an epoch finds all commits of the former primary in any majority,
/// because that drained them before it passed the lead on. A leader that never opened its epoch
/// passes the lead on too, and has drained nothing.
pub fn is_handed(epoch: u64, was_passed_on: bool, accepted: u64) -> bool {
    was_passed_on && accepted + 1 == epoch
}

/// Returns whether writes may be opened in an epoch; `leased_epoch` is that of now.
pub fn may_open(epoch: u64, seen: u64, leased_epoch: Option<u64>) -> bool {
    seen == epoch && leased_epoch == Some(epoch)
}

/// Returns whether a database may be given back to its writers in an epoch. `primary` is that of
/// which this node is the primary: no change of the role may come between the answer and the act.
pub fn may_reopen(epoch: u64, primary: Option<u64>, leased_epoch: Option<u64>) -> bool {
    primary == Some(epoch) && leased_epoch == Some(epoch) || mutated!(ReopenedAfterFence)
}

/// Returns whether a commit that is logged may wait for a quorum. `primary` is that of which this
/// node is the primary after it was logged: once it is fenced, and has said what it has, others do
/// not know of what comes after.
pub fn may_commit(epoch: u64, primary: Option<u64>) -> bool {
    primary == Some(epoch) || mutated!(CommitAfterFence)
}

/// Returns whether a primary's epoch is over (INV-ELECT-2).
pub fn is_over(epoch: u64, lease: Option<u64>, seen: u64) -> bool {
    let is_ignored = mutated!(LeaseIgnored);
    (lease != Some(epoch) || seen > epoch) && !is_ignored
}

/// Returns whether the lease guard must revoke writes. `primary` is the epoch in which this node is
/// the primary. `has_old_writers` says that the last try did not get all databases.
pub fn must_step_down(
    primary: Option<u64>,
    is_over: impl FnOnce(u64) -> bool,
    has_old_writers: bool,
) -> bool {
    primary.map_or(has_old_writers, is_over)
}

/// Returns whether a former primary must connect to the new one again, given how many databases
/// had old writers before and after a try to revoke writes. A writer that has ended may have
/// committed since the stream began, and only a new stream reports the node's positions.
pub fn must_reconnect(count_before: usize, count: usize) -> bool {
    count < count_before && !mutated!(LateCommitsUntold)
}
