//! What SQLite's syncs have shown of the transactions in a rollback mode. `primary::synced` feeds
//! and reads this state, which does no I/O.

use std::collections::BTreeSet;

use litefs_ltx::Pgno;

use crate::Stamp;

/// The random number in the header of a journal, which is new in each transaction.
pub(crate) type Nonce = [u8; 4];

/// So many commits in a row, at most two seconds apart, show that their program releases its lock.
const BURST_COUNT: u32 = 32;

/// The last syncs of one database.
#[derive(Debug, Default)]
pub(crate) struct Syncs {
    /// The last transaction that has synced its journal, and the file before its first write.
    begun: Option<(Nonce, Stamp)>,
    ended: Option<Ended>,
    /// The last commit, and how many in a row have changed the counter.
    burst: Option<(Stamp, u32)>,
    /// The journal was opened during a burst, and its first transaction has not ended. That one is
    /// not followed, which keeps ordinary programs fast.
    pub(crate) skips_transaction: bool,
}

/// The last transaction that has synced the database file.
#[derive(Debug)]
struct Ended {
    /// The file after its last write. Any later write changes this.
    stamp: Stamp,
    /// Its journal, if it has one.
    nonce: Option<Nonce>,
    /// An earlier state of the file, and all old pages that were written since then.
    written: Option<(Stamp, BTreeSet<Pgno>)>,
}

impl Syncs {
    /// Returns whether no sync of the database file is noted.
    pub(crate) fn is_empty(&self) -> bool {
        self.ended.is_none()
    }

    /// Returns the file before the first write of a transaction, if that has synced its journal.
    pub(crate) fn begin_of(&self, nonce: Nonce) -> Option<Stamp> {
        (self.begun).and_then(|(begun, stamp)| (begun == nonce).then_some(stamp))
    }

    /// Notes the first sync of a journal.
    pub(crate) fn begin(&mut self, nonce: Nonce, stamp: Stamp) {
        self.begun = Some((nonce, stamp));
    }

    /// Notes that a program opens the journal, at a time in seconds since 1970.
    pub(crate) fn journal_opened(&mut self, now: i64) {
        self.skips_transaction = (self.burst)
            .is_some_and(|(last, count)| count >= BURST_COUNT && now - last.mtime.0 < 2);
    }

    /// Counts a commit. Returns whether it is one of a burst whose program releases its lock:
    /// SQLite changes the counter once for each time that it takes the lock.
    pub(crate) fn count_commit(&mut self, stamp: Stamp) -> bool {
        let goes_on =
            |last: Stamp| last.counter != stamp.counter && stamp.mtime.0 - last.mtime.0 < 2;
        let burst = self.burst.filter(|(last, _)| goes_on(*last));
        let count = burst.map_or(0, |(_, count)| count.saturating_add(1));
        self.burst = Some((stamp, count));
        count >= BURST_COUNT
    }

    /// Notes a sync of the database file, with the pages that its journal names.
    pub(crate) fn end(&mut self, stamp: Stamp, journal: Option<(Nonce, BTreeSet<Pgno>)>) {
        let (last, nonce) = (self.ended.take(), journal.as_ref().map(|it| it.0));
        let written = journal.and_then(|(nonce, pages)| {
            let begin = self.begin_of(nonce)?;
            // A transaction without syncs may lie between the two.
            let earlier = last.filter(|last| last.stamp == begin);
            Some(match earlier.and_then(|last| last.written) {
                Some((since, mut all)) => {
                    all.extend(pages);
                    (since, all)
                }
                None => (begin, pages),
            })
        });
        self.ended = Some(Ended {
            stamp,
            nonce,
            written,
        });
    }

    /// Returns whether the file is as a transaction has left it that is over. `nonce` reads the
    /// journal that is there now.
    pub(crate) fn is_end(&self, stamp: Stamp, nonce: impl FnOnce() -> Option<Nonce>) -> bool {
        (self.ended.as_ref())
            .is_some_and(|it| it.stamp == stamp && (it.nonce.is_none() || it.nonce != nonce()))
    }

    /// Returns the old pages that were written between two states of the file, if all are known.
    pub(crate) fn written(&self, from: Stamp, to: Stamp) -> Option<&BTreeSet<Pgno>> {
        let ended = self.ended.as_ref().filter(|it| it.stamp == to)?;
        let (since, pages) = ended.written.as_ref()?;
        (*since == from).then_some(pages)
    }

    /// Notes a capture that has led the log from one state of the file to another.
    pub(crate) fn captured(&mut self, from: Option<Stamp>, to: Stamp) {
        if let Some(ended) = &mut self.ended {
            // Another transaction may have ended during the capture.
            let rest = (ended.written.take()).filter(|it| ended.stamp != to && Some(it.0) == from);
            ended.written = rest.map(|(_, pages)| (to, pages));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: i64) -> Stamp {
        Stamp {
            size: 0,
            mtime: (second, 0),
            ino: 0,
            counter: [0; 4],
        }
    }

    fn commit(syncs: &mut Syncs, from: i64, to: i64, page: u8) {
        let pages = Pgno::new(page.into()).into_iter().collect();
        syncs.begin([page; 4], at(from));
        syncs.end(at(to), Some(([page; 4], pages)));
    }

    #[test]
    fn the_written_pages_are_known_only_if_each_transaction_has_synced() {
        let count = |syncs: &Syncs, from, to| syncs.written(at(from), at(to)).map(BTreeSet::len);
        let mut syncs = Syncs::default();
        commit(&mut syncs, 0, 1, 7);
        commit(&mut syncs, 1, 2, 8);
        assert_eq!(count(&syncs, 0, 2), Some(2));
        assert_eq!(count(&syncs, 0, 3), None, "a write after the last sync");
        syncs.captured(Some(at(0)), at(1));
        assert_eq!(count(&syncs, 1, 2), Some(2));
        commit(&mut syncs, 3, 4, 9);
        assert_eq!(count(&syncs, 1, 4), None, "a write between two syncs");
    }

    #[test]
    fn a_burst_ends_with_a_commit_that_leaves_the_counter_alone() {
        let mut syncs = Syncs::default();
        let mut commit = |counter: u32| {
            let counter = counter.to_be_bytes();
            syncs.count_commit(Stamp { counter, ..at(0) })
        };
        assert_eq!((0..100).find(|counter| commit(*counter)), Some(BURST_COUNT));
        assert!(!commit(BURST_COUNT));
    }

    #[test]
    fn a_synced_transaction_is_over_once_its_journal_is() {
        let mut syncs = Syncs::default();
        commit(&mut syncs, 0, 1, 7);
        assert!(!syncs.is_end(at(1), || Some([7; 4])));
        assert!(syncs.is_end(at(1), || Some([0; 4])));
        assert!(!syncs.is_end(at(2), || None));
    }
}
