//! Histories of the database. A history also serves as the position at its end.

use std::fmt;

/// A set of commits, one bit each. Commits are numbered in the order in which programs make them.
///
/// Each commit follows exactly one history. So a history that contains another continues it.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct History(u8);

impl History {
    pub(crate) const EMPTY: History = History(0);
    /// A database that all nodes had before the first epoch.
    pub(crate) const BASE: History = History(1);

    pub(crate) fn txid(self) -> u8 {
        u8::try_from(self.0.count_ones()).expect("at most eight")
    }

    pub(crate) fn contains(self, other: History) -> bool {
        self.0 & other.0 == other.0
    }

    pub(crate) fn with(self, commit_no: u8) -> History {
        History(self.0 | 1 << commit_no)
    }

    /// Returns the number of the last commit.
    pub(crate) fn last_no(self) -> Option<usize> {
        self.0.checked_ilog2().map(|no| no as usize)
    }

    /// Returns the first `txid` commits.
    pub(crate) fn up_to(self, txid: u8) -> History {
        let later = (0..txid).fold(self.0, |rest, _| rest & rest.wrapping_sub(1));
        History(self.0 ^ later)
    }

    /// Returns the positions from `txid` to the end.
    pub(crate) fn positions_from(self, txid: u8) -> impl DoubleEndedIterator<Item = History> {
        (txid..=self.txid()).map(move |txid| self.up_to(txid))
    }
}

impl fmt::Debug for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let commits = (0..8).filter(|no| self.0 >> no & 1 == 1);
        f.debug_list().entries(commits).finish()
    }
}

/// The end of a log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct End {
    pub(crate) history: History,
    /// The epoch under which the last record or snapshot is logged.
    pub(crate) epoch: u8,
}
