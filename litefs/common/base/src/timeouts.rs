//! The fixed timeouts that users can observe, and compile-time checks of how they relate.
//!
//! The manual states these values, so update the manual when you change a value. Timeouts that
//! litefs.yml sets are in `config`, and Raft's timeouts are in `consensus`.

use std::time::Duration;

/// A commit waits this long for a majority, counted from when its last bytes were sent.
pub const COMMIT_PATIENCE: Duration = Duration::from_secs(5);

/// Returns how long a replica may take to install a snapshot: it does 10 MB a second at least. No
/// bytes travel meanwhile.
pub fn snapshot_time(len: u64) -> Duration {
    Duration::from_micros(len / 10)
}

/// How long a program may keep SQLite's lock between transactions once writes are revoked.
pub const HOLDER_PATIENCE: Duration = Duration::from_secs(1);

/// A handoff waits this long for the program to finish the requests that it is serving.
pub const RUNNING_REQUESTS: Duration = Duration::from_secs(2);
/// Before a handoff, a program that is configured with `if-primary` gets this long to exit. With
/// the section `deploy` it gets the platform's time, unless a command waits for the handoff.
pub const HANDOFF_GRACE: Duration = Duration::from_secs(10);
/// A handoff waits this long for a moment without any write transaction.
pub const REVOKE_ALL: Duration = Duration::from_secs(5);
/// A handoff waits this long for the other node to catch up.
pub const DRAIN: Duration = Duration::from_secs(5);
/// A command waits this long for the result of a handoff. A node waits equally long for the
/// response to a request that it relays to the primary.
pub const HANDOFF_RESPONSE: Duration = Duration::from_secs(30);
/// With `lease.promote`, a starting node tries this long to become the primary. After that, it
/// starts its programs even though it is not the primary.
pub const PROMOTE_AT_START: Duration = Duration::from_secs(30);

/// The proxy waits this long for its program to listen.
pub const TARGET_PATIENCE: Duration = Duration::from_secs(30);
/// A write waits this long for a deploy. On a sixteenth of a core, Django takes most of that to
/// migrate and boot. Many balancers give up after a minute.
pub const DEPLOY_HOLD: Duration = Duration::from_secs(55);
/// Writes that the releases hold for so long are a problem. A write may have waited for a handoff
/// before, so the node says it before the first one is refused.
pub const LONG_HOLD: Duration = Duration::from_secs(20);
/// The transfer of an API request body or response body may stall for at most this long.
pub const BODY_STALL: Duration = Duration::from_secs(60);

/// A loan expires after this long without a renewal. A borrower that dies therefore blocks writes
/// to the database for up to this long.
pub const LOAN_TTL: Duration = Duration::from_secs(3);
/// A borrower keeps an idle loan this long, in case another transaction follows. The limit does not
/// apply while a program holds the halt lock.
pub const LOAN_IDLE: Duration = Duration::from_millis(100);
/// Between two loans, the primary's own programs get this long to write. SQLite's busy handler
/// sleeps for up to 100 ms (`sqliteDefaultBusyCallback` in main.c).
pub const LOCAL_TURN: Duration = Duration::from_millis(250);
/// A program that requests the halt lock waits this long for a primary to lend the database. The
/// waiting request cannot be made to fail, so after this time the program gets the lock but still
/// cannot write.
pub const HALT_LOCK_PATIENCE: Duration = Duration::from_secs(30);

/// A program gets this long to exit when its node stops.
pub const EXEC_GRACE: Duration = Duration::from_secs(30);
/// A primary that is shutting down tries this long to hand off to another node.
pub const LAST_HANDOFF: Duration = Duration::from_secs(10);
/// A node that is shutting down waits this long for joining nodes to become members.
pub const NEWCOMERS: Duration = Duration::from_secs(15);
/// The primary drops a voter that has been silent for this long or for three lease durations,
/// whichever is longer.
pub const VOTER_SILENCE: Duration = Duration::from_secs(3);
/// A new candidate reports the state `forwarding` for at most this long while it waits to become a
/// voter. One that no member reaches goes on reporting it.
pub const ADMISSION: Duration = Duration::from_secs(30);

// The caller of a handoff waits longer than all its steps together, so it learns the outcome.
const _: () = assert!(is_within(
    &[RUNNING_REQUESTS, HANDOFF_GRACE, REVOKE_ALL, DRAIN],
    HANDOFF_RESPONSE
));
// A stopping primary finishes its handoff within 60 s, which is the shutdown time that the manual
// tells operators to allow.
const _: () = assert!(is_within(
    &[RUNNING_REQUESTS, EXEC_GRACE, LAST_UPLOAD, LAST_HANDOFF],
    Duration::from_secs(60)
));
// A borrower returns an idle loan before the primary takes it back.
const _: () = assert!(is_within(&[LOAN_IDLE], LOAN_TTL));
// A local writer that sleeps in SQLite's busy handler wakes up before `LOCAL_TURN` ends.
const _: () = assert!(is_within(&[Duration::from_millis(100)], LOCAL_TURN));

/// Returns whether the sum of `steps` is less than `limit`.
const fn is_within(steps: &[Duration], limit: Duration) -> bool {
    match steps {
        [] => !limit.is_zero(),
        [first, rest @ ..] => is_within(rest, limit.saturating_sub(*first)),
    }
}

/// How long `litefs backup now` waits for the uploads. They go on afterwards.
pub const UPLOAD_PATIENCE: Duration = Duration::from_secs(3600);

/// How long a primary that stops waits for the upload of its last commits.
pub const LAST_UPLOAD: Duration = Duration::from_secs(5);
