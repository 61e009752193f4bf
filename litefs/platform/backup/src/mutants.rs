//! Lets a test switch a rule off, to check that the simulation notices.

litefs_mutation::mutants! {
    /// A new line does not say that it has diverged.
    DivergenceUnmarked,
    /// A state that is older than the backup's end takes the time of that end.
    TimeBuried,
    /// A cluster that is behind its backup has no problem.
    LossUnreported,
    /// A new line names the TXID at which it has left an older line, and not the line before it.
    ForkOfOlderLine,
    /// A cluster that gets its backup back does not get its earlier states back.
    RejoinForgotten,
    /// A position that two histories have reached counts as the other history's.
    EqualPositionIgnored,
    /// A look finds no fault.
    LookIsBlind,
    /// A look reads no header of a snapshot, so it misses an archived one.
    SnapshotUnread,
    /// A new primary does not look again after the store's lag.
    LagIgnored,
    /// That look reads only the last header, so it misses uploads of two primaries that are mixed.
    SeamUnchecked,
    /// No primary verifies the uploads of one that has ended before that look.
    SeamForgotten,
    /// A cluster that was recovered elsewhere counts as the original when it starts.
    OldMachineIsOriginal,
    /// A node that `cluster recover` has shut out may take the claim.
    ExpelledAdmitted,
    /// A copy may take the claim again after its original has taken it back.
    CopyUnbarred,
    /// A take-over on the primary that has the claim forgets who was shut out.
    DecisionUnbars,
    /// A deposed primary continues a line that ends with its successor's upload.
    SuccessorAdopted,
    /// Retention deletes a fence like any other upload.
    FenceExpires,
}
