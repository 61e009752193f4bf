//! Rules that are broken on purpose, to check that the invariants notice.
//!
//! `tests` says within how many seeds each mutant must be found. Two are not found, because each
//! rule covers the other:
//! - `AcceptedLate`: a node reports an accepted epoch only to the current leader, and only if it
//!   knows of no newer election. So no old primary counts a late acceptance.
//! - `ToldToTheOld`: a node accepts no older epoch after a fence, so it has nothing to report.
//!
//! Both together should break a rule, but no seed is known to show it.
//!
//! The mutants from `PrimaryNotNeeded` on need gated seeds, which are slow. `tests` searches for
//! two of them. The crate `gate-model` covers the rules of the others, and the tests of
//! `protocol::confirmation` notice those in that module. Those from `AnyLoanCommits` on need loans.

pub(crate) use litefs_mutation::is_on;

litefs_mutation::mutants! {
    /// A node takes what an older epoch sends.
    LowerEpochTaken,
    /// The votes are given without a look at the regions.
    RegionsIgnored,
    /// The nearest nodes vote, however new their machines are.
    AgeIgnored,
    /// The first report with a database decides about it, not the most advanced one.
    FirstReport,
    /// Which epoch a node accepted is not looked at when a copy is chosen, nor the epoch of the
    /// last transaction.
    TxidOnly,
    /// A snapshot keeps the epoch of the log that it replaced.
    CopyKeepsEpoch,
    /// A compacted range keeps the epoch of the range before it, even at the end of the history.
    CompactedKeepsEpoch,
    /// Acknowledgements of an older epoch of the same primary count.
    OldEpochAcks,
    /// Acknowledgements count from voters that lack what the epoch began with.
    UnacceptedCounts,
    /// An acknowledgement counts by its TXID, whatever its history.
    AckByTxid,
    /// An epoch does not end with its lease.
    LeaseIgnored,
    /// A node accepts an epoch although it has seen a newer one.
    AcceptedLate,
    /// A commit that was logged after the fence is acknowledged.
    CommitAfterFence,
    /// A database is reopened although the node was fenced meanwhile.
    ReopenedAfterFence,
    /// A winner waits for a position that the other node no longer has.
    WaitsForever,
    /// A node reports an accepted epoch to its primary even after a newer election. Harmless alone.
    ToldToTheOld,
    /// A node does not report its accepted epoch again after a restart.
    ToldOnce,
    /// A snapshot is never acknowledged as being on disk.
    CopyNotAcked,
    /// Transactions from before a connection are never acknowledged as being on disk.
    RestartNotAcked,
    /// A node gives its role up although the transfer did not begin.
    GivenUpForNothing,
    /// A node starts a second transfer of the lead while one runs.
    SecondTransfer,
    /// The backlog is reset with each epoch, and with each change of the durability.
    BacklogBeginsEmpty,
    /// A bound is not looked at.
    BoundIgnored,
    /// The voters change before the new ones have caught up.
    NoBarrier,
    /// The winner fences no other node.
    FenceSkipped,
    /// The winner asks, and goes on with what a minority said.
    MinorityFenced,
    /// Writes are opened before what is newer elsewhere is here.
    OpensBeforeFetch,
    /// An acknowledgement is sent before the sync.
    AckBeforeSync,
    /// The primary counts itself before it has synced.
    OwnLogNotSynced,
    /// The epoch that was accepted is forgotten in a restart.
    AcceptedForgotten,
    /// Diverged transactions are not kept.
    BranchDropped,
    /// A machine whose disk was lost comes back as the node it was, vote included.
    EmptyDiskKeepsId,
    /// A program that keeps SQLite's lock is never cut off.
    HolderStays,
    /// An old primary keeps its stream, although its programs committed after the stream began.
    LateCommitsUntold,
    /// A node that has been the primary once skips the fence in later epochs too.
    ResumesAnyEpoch,
    /// Voters take a refused connection to the primary for the end of their promises.
    HintEndsPromise,
    /// A candidate takes the reports of an election that it lost for those of the next.
    EarlyReportsKept,
    /// A primary hands over before the other node has its commits.
    DrainSkipped,
    /// A node that starts waits as long as its own lease, although it has promised a longer one.
    RestartForgetsLength,
    /// A primary goes by what a voter had accepted before its disk was restored.
    RestoredVoterCounts,
    /// A primary whose disk is ill keeps its role.
    IllPrimaryStays,
    /// The successor of an ill primary hurries, as after a handoff.
    UndrainedAsDrained,
    /// A majority of replicas confirms a position that the primary has not synced.
    PrimaryNotNeeded,
    /// Recovery logs a former primary's commits under the newest epoch that the node has seen.
    RecoveredInSeenEpoch,
    /// A gate takes a position for its own if it has that TXID.
    BelievesByTxid,
    /// A gate believes a confirmed TXID if its log's end came from the primary of any epoch.
    BelievesAcrossEpochs,
    /// A mark is that of the old history while a snapshot replaces it.
    MarksWhileFrozen,
    /// A gate takes a snapshot of another history for the next range of its own.
    ReplacementUnnoticed,
    /// A snapshot leaves the history number as it is.
    NumberSurvivesSnapshot,
    /// The proxy takes the mark without a capture.
    MarkWithoutCapture,
    /// The primary offers a position that it has not synced.
    OfferBeforeSync,
    /// A voter takes an offer for records that it has not synced.
    OfferTakenUnsynced,
    /// A voter takes an offer and its records after a fence.
    OfferTakenAfterFence,
    /// A voter counts the records of its next stream for an offer.
    OfferOutlivesStream,
    /// Two commits count as one if they have the same position.
    KnownByPosition,
    /// A commit of an unknown epoch counts as the sender's.
    UnknownDescentCounts,
    /// A gate believes a confirmed position that it has, whatever its descent.
    BelievesByPosition,
    /// The first primary opens writes before the other founders vote.
    OpensAlone,
    /// A replica takes rows without the files that were written before them.
    RowsOvertake,
    /// A winner fetches rows and files at once.
    FilesFetchedWithRows,
    /// A winner takes the latest files, whatever rows it keeps.
    LaterFilesWin,
    /// Files that came by a snapshot of an epoch that nobody has accepted win over longer ones.
    CopiedFilesWin,
    /// A winner takes transactions that their source has committed after its report.
    TakesUnreported,
    /// A fenced node reports before it has tried to close its databases. That breaks no rule, but
    /// its programs then commit after the report more often.
    ReportsWhileDemoting,
    /// A primary takes the commit of an earlier loan during a later one.
    AnyLoanCommits,
    /// A borrower counts the time of its loan from the primary's response.
    LoanCountsFromResponse,
    /// A borrower keeps its loan although it knows of a newer epoch.
    LoanOutlivesEpoch,
    /// A busy borrower keeps a database that others want.
    WantedLoanStays,
    /// A loan waits only for the requests that came before the borrower.
    LaterRequestsIgnored,
    /// A request does not wait until the databases are back.
    RequestBeginsInLoan,
    /// A borrower waits for a moment without requests.
    RequestsNeverHeld,
    /// A loan waits for each new long poll.
    YoungPollsAwaited,
}
