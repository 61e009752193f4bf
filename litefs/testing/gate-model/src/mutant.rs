//! The rules of the protocol, each as a way to break it. `tests` has the bounds that find each one.

/// A rule that is not kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Mutant {
    /// The primary confirms a position that only it has.
    MinorityConfirms,
    /// A majority of replicas confirms a position that the primary has not synced.
    PrimaryNotNeeded,
    /// The primary counts itself before it has synced.
    OwnLogNotSynced,
    /// The primary counts itself for a position that it synced after a fence.
    CountsAfterFence,
    /// A replica acknowledges a record before it has synced it.
    AckBeforeSync,
    /// A replica can answer a fence between logging a record and syncing it.
    ReportBeforeSync,
    /// An acknowledgement counts by its TXID, whatever its history.
    AckByTxid,
    /// A primary counts the acknowledgements of its earlier epochs.
    OldEpochAcks,
    /// An acknowledgement counts before the replica has accepted the epoch.
    UnacceptedCounts,
    /// Recovery logs a former primary's commits under the newest epoch that the node has seen.
    RecoveredInSeenEpoch,
    /// A replica discards its queue at a fence.
    QueueDiscarded,
    /// A replica's report ends where its queue begins.
    QueueNotReported,
    /// A node believes the TXID of a confirmed position, whatever its own history is.
    BelievesByTxid,
    /// A node believes the TXID if its log's end came from the primary of any epoch.
    BelievesAcrossEpochs,
    /// Two commits count as one if they have the same position.
    KnownByPosition,
    /// A sender knows the epoch of its last commit only, and an unknown epoch counts as equal.
    CompactionForgetsEpochs,
    /// The first primary confirms while it is the only voter.
    OpensAlone,
    /// The confirmed TXID moves while a snapshot replaces the history.
    ConfirmsWhileFrozen,
    /// A mark is valid although it was taken while a snapshot replaced the history.
    MarksWhileFrozen,
    /// A snapshot leaves the history number as it is.
    NumberSurvivesSnapshot,
    /// The history number changes before the files do.
    NumberChangesFirst,
    /// Confirming resumes before the history number changes.
    NumberChangesLast,
    /// A restart leaves the history number as it is.
    NumberSurvivesRestart,
    /// The proxy notes the history number after the program has read.
    NumberNotedLate,
    /// The proxy checks the history number before the confirmed TXID.
    NumberCheckedFirst,
    /// The proxy takes the mark before the last commit that the program reads.
    MarkBeforeRead,
    /// The proxy takes the mark without a capture.
    MarkWithoutCapture,
    /// The proxy does not wait for the mark.
    MarkIgnored,
    /// The primary offers a position that it has not synced.
    OfferBeforeSync,
    /// A voter takes an offer for records that it has not synced.
    OfferTakenUnsynced,
    /// A voter takes an offer and its records after a fence.
    OfferTakenAfterFence,
    /// A voter counts the records of its next stream for an offer.
    OfferOutlivesStream,
}
