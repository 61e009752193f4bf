//! The readers of a database's log, and the records that retention keeps for them.
//!
//! Retention removes records for one of several [`Cause`]s. Each [`Reader`] protects the records
//! after some TXID, but some causes override that protection. [`needed_after`] holds these rules.
//!
//! A new reader, such as a backup, calls [`History::add_reader`] with the last TXID that it has.
//! After each step it adds the new TXID, and drops the old [`ReadPosition`]. It reads the records
//! with `Log::read_after`. A restart forgets all positions.

use std::sync::{Arc, Weak};

use ltx::Txid;
use parking_lot::Mutex;

use crate::db::History;

/// A part of the system that reads the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::db) enum Reader {
    /// The replicas that follow, or that were seen within the retention. Their positions are not
    /// tracked, because a replica that the log has left behind gets a snapshot.
    Replicas,
    /// A reader with a [`ReadPosition`], such as an outgoing snapshot.
    At(Txid),
    /// The primary that has lent this database. It may still lack commits of this log.
    Lender,
    /// The database's own files, which lack the records after this TXID.
    Files(Txid),
}

/// Why retention wants to remove records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::db) enum Cause {
    /// A program writes so fast that the log slows it down (adr/0007).
    Burst,
    /// The records are too old or too many for `data.retention`.
    Expired,
    /// The database is idle, and its whole log has expired or is too long.
    Idle,
    /// The log has more than its share of the volume.
    ShortVolume,
    /// The volume is about to be full.
    FullVolume,
}

/// Returns the TXID after which the slowest reader needs all records. Returns `None` if every
/// reader gives way to the cause.
fn needed_after(readers: &[Reader], cause: Cause) -> Option<Txid> {
    let need = |reader: &Reader| match *reader {
        Reader::Replicas => (cause == Cause::Burst).then_some(Txid::ZERO),
        Reader::At(txid) => (cause != Cause::FullVolume).then_some(txid),
        Reader::Lender => (cause != Cause::Expired).then_some(Txid::ZERO),
        Reader::Files(txid) => Some(txid),
    };
    readers.iter().filter_map(need).min()
}

/// The position of one reader. The log keeps the later records until this is dropped, unless the
/// volume is about to be full.
#[derive(Debug)]
pub struct ReadPosition {
    _txid: Arc<Txid>,
}

/// The readers that have a position. The lock is a leaf.
#[derive(Debug, Default)]
pub(in crate::db) struct LogReaders(Mutex<Vec<Weak<Txid>>>);

impl LogReaders {
    fn add(&self, txid: Txid) -> ReadPosition {
        let (txid, mut all) = (Arc::new(txid), self.0.lock());
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&txid));
        ReadPosition { _txid: txid }
    }

    /// Returns the position of the slowest one.
    pub(in crate::db) fn slowest(&self) -> Option<Txid> {
        let all = self.0.lock();
        all.iter().filter_map(|txid| Some(*txid.upgrade()?)).min()
    }
}

impl History {
    /// Adds a reader that needs the records after `txid`.
    pub fn add_reader(&self, txid: Txid) -> ReadPosition {
        self.log_readers.add(txid)
    }

    /// Returns the TXID after which the log's readers need all records. `in_files` is the last
    /// transaction that the files have, if they may be behind.
    pub(in crate::db) fn needed_after(&self, cause: Cause, in_files: Option<Txid>) -> Option<Txid> {
        let readers = [
            self.files
                .node
                .history
                .is_wanted()
                .then_some(Reader::Replicas),
            self.log_readers.slowest().map(Reader::At),
            self.status.is_borrowed().then_some(Reader::Lender),
            in_files.map(Reader::Files),
        ];
        needed_after(&Vec::from_iter(readers.into_iter().flatten()), cause)
    }
}

#[cfg(test)]
mod tests {
    use super::Cause::*;
    use super::*;

    fn needs(readers: &[Reader]) -> [Option<u64>; 5] {
        let causes = [Burst, Expired, Idle, ShortVolume, FullVolume];
        causes.map(|cause| needed_after(readers, cause).map(|txid| txid.0))
    }

    #[test]
    fn each_reader_gives_way_only_to_its_own_causes() {
        let (all, at) = (Some(0), Some(7));
        assert_eq!(needs(&[]), [None; 5]);
        assert_eq!(needs(&[Reader::Replicas]), [all, None, None, None, None]);
        assert_eq!(needs(&[Reader::At(Txid(7))]), [at, at, at, at, None]);
        assert_eq!(needs(&[Reader::Lender]), [all, None, all, all, all]);
        assert_eq!(needs(&[Reader::Files(Txid(7))]), [at; 5]);
    }

    #[test]
    fn the_slowest_reader_that_does_not_give_way_decides() {
        let readers = [
            Reader::Files(Txid(9)),
            Reader::At(Txid(4)),
            Reader::Replicas,
        ];
        assert_eq!(needs(&readers), [0, 4, 4, 4, 9].map(Some));
    }

    #[test]
    fn a_reader_counts_until_its_position_is_dropped() {
        let readers = LogReaders::default();
        let [first, twin, later] = [3, 3, 8].map(|txid| readers.add(Txid(txid)));
        drop(first);
        assert_eq!(readers.slowest(), Some(Txid(3)));
        drop(twin);
        assert_eq!(readers.slowest(), Some(Txid(8)));
        drop(later);
        assert_eq!(readers.slowest(), None);
    }
}
