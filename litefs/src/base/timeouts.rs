//! The fixed times that users meet, and the relations between them.
//!
//! The manual names these times, so a change here is a change there. Times that litefs.yml sets
//! are in `config`, and those of Raft are in `consensus`.

use std::time::Duration;

/// A commit waits this long for a majority after its last bytes have left.
pub(crate) const COMMIT_PATIENCE: Duration = Duration::from_secs(5);

/// A handoff waits this long for the requests that the program is serving.
pub(crate) const RUNNING_REQUESTS: Duration = Duration::from_secs(2);
/// A program with `if-primary` has this long to end before a handoff.
pub(crate) const HANDOFF_GRACE: Duration = Duration::from_secs(10);
/// A handoff waits this long for a moment without any write transaction.
pub(crate) const REVOKE_ALL: Duration = Duration::from_secs(5);
/// A handoff waits this long for the other node to catch up.
pub(crate) const DRAIN: Duration = Duration::from_secs(5);
/// A command waits this long for a handoff, and a node for a change that it relays to the primary.
pub(crate) const HANDOFF_RESPONSE: Duration = Duration::from_secs(30);
/// With `lease.promote`, the programs start without the role after this long.
pub(crate) const PROMOTE_AT_START: Duration = Duration::from_secs(30);

/// The proxy waits this long for its program to listen.
pub(crate) const TARGET_PATIENCE: Duration = Duration::from_secs(30);
/// The body of a request or a response of the API may pause this long.
pub(crate) const BODY_STALL: Duration = Duration::from_secs(60);

/// A loan lasts this long without a renewal, so a dead borrower stops writes for this long.
pub(crate) const LOAN_TTL: Duration = Duration::from_secs(3);
/// A borrower keeps a loan this long for its next transaction, unless it has the halt lock.
pub(crate) const LOAN_IDLE: Duration = Duration::from_millis(100);
/// The primary's programs may write this long between two loans. SQLite's busy handler sleeps for
/// up to 100 ms (`sqliteDefaultBusyCallback` in main.c).
pub(crate) const LOCAL_TURN: Duration = Duration::from_millis(250);
/// A program that asks for the halt lock waits this long for a primary. The kernel cannot refuse
/// the lock then, so the program gets it, and cannot write.
pub(crate) const HALT_LOCK_PATIENCE: Duration = Duration::from_secs(30);

/// A program has this long to end when its node stops.
pub(crate) const EXEC_GRACE: Duration = Duration::from_secs(30);
/// A primary that stops tries this long to give its role away.
pub(crate) const LAST_HANDOFF: Duration = Duration::from_secs(10);
/// A node that stops waits this long for new nodes to become members.
pub(crate) const NEWCOMERS: Duration = Duration::from_secs(15);
/// The primary drops a voter that is silent for this long, and for three leases.
pub(crate) const VOTER_SILENCE: Duration = Duration::from_secs(3);
/// A new candidate reports `forwarding` for at most this long while it waits for its vote.
pub(crate) const ADMISSION: Duration = Duration::from_secs(30);

// The caller of a handoff outwaits its steps, so it learns the outcome.
const _: () = assert!(is_within(
    &[RUNNING_REQUESTS, HANDOFF_GRACE, REVOKE_ALL, DRAIN],
    HANDOFF_RESPONSE
));
// A primary has given its role away within the 60 s that the manual asks platforms to allow.
const _: () = assert!(is_within(
    &[RUNNING_REQUESTS, EXEC_GRACE, LAST_HANDOFF],
    Duration::from_secs(60)
));
// A borrower returns an idle loan before the primary takes it back.
const _: () = assert!(is_within(&[LOAN_IDLE], LOAN_TTL));
// A writer in SQLite's busy handler wakes up during its turn.
const _: () = assert!(is_within(&[Duration::from_millis(100)], LOCAL_TURN));

/// Says whether these steps, one after the other, end before `limit`.
const fn is_within(steps: &[Duration], limit: Duration) -> bool {
    match steps {
        [] => !limit.is_zero(),
        [first, rest @ ..] => is_within(rest, limit.saturating_sub(*first)),
    }
}
