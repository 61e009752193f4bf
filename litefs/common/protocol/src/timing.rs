//! The times that the node and the simulation both go by.
//!
//! `base::timeouts` has the timeouts that are described in the manual.

use std::time::Duration;

/// How long a node may take to answer a fence. It may have to revoke writes first.
pub const FENCE_PATIENCE: Duration = Duration::from_secs(2);
/// How long programs on a fenced node have to end their transactions before it answers.
pub(crate) const FENCE_GRACE: Duration = Duration::from_secs(1);
/// How long a fence waits until Raft on the fenced node has heard of the election.
pub const ELECTION_NEWS: Duration = Duration::from_millis(500);
/// How long the winner waits for more voters after a majority. They may have newer commits.
pub(crate) const STRAGGLERS: Duration = Duration::from_millis(150);
/// How long a winner tries to open writes before it lets another node try.
pub(crate) const TAKEOVER_PATIENCE: Duration = Duration::from_secs(5);
/// The pause after a failed takeover, report of an accepted epoch, or request of a borrower.
pub const RETRY: Duration = Duration::from_millis(50);
/// The pause of a winner that is behind a witness's note.
pub(crate) const RETRY_BEHIND: Duration = Duration::from_millis(500);
/// How long the lease guard waits for write transactions in one round.
pub const GUARD_GRACE: Duration = Duration::from_millis(100);
/// How long a handoff waits for borrowers, and for transactions that began during it.
pub const HANDOFF_PATIENCE: Duration = Duration::from_secs(1);
/// How often a pending commit checks that its node still has the lease.
pub const COMMIT_POLL: Duration = Duration::from_millis(20);
/// How long a request for a loan waits on the primary. The borrower then asks again.
pub const LEND_PATIENCE: Duration = Duration::from_secs(2);
/// How long a borrower's program waits for each step: the loan, catching up, and its commit. It
/// cannot be interrupted meanwhile.
pub const FORWARD_PATIENCE: Duration = Duration::from_secs(5);
