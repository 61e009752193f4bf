//! Faults put in on purpose, to see that the invariants notice them.

litefs_mutation::mutants! {
    /// The vote is not synced (INV-RAFT-1). Not found by chance: see `plots::restart`.
    VoteNotSynced,
    /// Appends to the log are not synced (INV-RAFT-1).
    LogNotSynced,
    /// A voter that starts votes and campaigns at once (INV-LEASE-2).
    NoRestartWait,
    /// A lease runs from when the answer came (INV-LEASE-1).
    LeaseFromAnswer,
    /// A lease is as long as the promise and half as much again (INV-LEASE-1).
    LeaseTooLong,
    /// A leader that transfers goes on until its lease ends (INV-LEASE-3).
    TransferKeepsLease,
    /// A leader that restarts stands at once. That breaks no invariant: see `plots::restart`.
    LeaderRestored,
    /// A node without a log votes (INV-RAFT-2).
    EmptyVotes,
    /// A voter stands although it has promised its vote (INV-LEASE-1).
    StandsWhileBound,
    /// A vote grants a lease, and the voter promises nothing (INV-LEASE-1).
    VoteWithoutPromise,
    /// A leader counts on the lease that it asked for, whatever was granted (INV-LEASE-1).
    LeaseAsAsked,
    /// A voter that starts waits by its setting, not by what it has promised (INV-LEASE-2).
    RestartForgetsLength,
    /// A longer promise is made before it is on disk (INV-LEASE-2).
    PromisesBeforeStoring,
    /// The disk gets a shorter promise while a longer one still runs (INV-LEASE-2).
    ShortensAtOnce,
    /// A winner leads although entries of its predecessor may be committed without it knowing.
    LeadsBeforeCommit,
    /// A lease is believed after the machine was suspended.
    IgnoresSuspension,
    /// Jumps of the wall clock and of the host's clock are ignored (INV-LEASE-4).
    IgnoresJumps,
    /// A candidate wins before its own vote is on disk (INV-RAFT-1).
    OwnVoteNotAwaited,
    /// Raft's loop waits until entries are on disk.
    AppendWaits,
    /// A heartbeat is answered only by Raft, which may wait for a snapshot to reach the disk.
    HeartbeatWaits,
    /// A follower takes a refused connection for the end of its promise (INV-LEASE-5).
    HintEndsPromise,
    /// A leader stops its heartbeats as soon as it notices the end of its lease.
    SilentAtOnce,
    /// A leader that no majority answers never stops its heartbeats.
    NeverSilent,
    /// A voter repeats its response to a heartbeat after it has given a vote (INV-LEASE-6).
    RepeatsAfterVote,
}
