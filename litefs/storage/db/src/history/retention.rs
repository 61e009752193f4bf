//! Decides which records of a database's log must be kept because a reader still needs them.
//!
//! A [`Cause`] is a reason to remove records. Each [`Reader`] protects the records after some TXID
//! from removal, but some causes override that protection. [`needed_after`] implements these rules.
//!
//! A reader that needs the log for a while calls [`History::add_reader`] with the last TXID that it
//! has, and reads the records with `Log::read_after`. The backup may be away for days, so it has a
//! weaker hold: [`History::hold_for_backup`]. Both are kept only in memory, so a node with a
//! backup holds all its logs when it starts.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use litefs_ltx::Txid;
use parking_lot::Mutex;

use crate::History;
use crate::log::{ReadAfter, Record};

/// A part of the system that reads the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reader {
    /// The replicas that are connected, or were seen within the retention period. Their positions
    /// are not tracked, because a replica gets a snapshot if the log no longer has the records that
    /// it needs.
    Replicas,
    /// A reader with a [`ReadPosition`], such as an outgoing snapshot.
    At(Txid),
    /// The backup, which lacks the records after this TXID. It uploads a snapshot if they are gone.
    Backup(Txid),
    /// The primary from which this node has borrowed the database. The primary may not have all
    /// commits of this log yet.
    Lender,
    /// The database's own files, which lack the records after this TXID.
    Files(Txid),
}

/// Why retention wants to remove records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    /// A program writes so fast that the log slows it down (adr/0007).
    Burst,
    /// The records exceed the age or size limit of `data.retention`.
    Expired,
    /// The database is idle, and its whole log has expired or is too long.
    Idle,
    /// The log uses more than its share of the volume's disk space.
    ShortVolume,
    /// The volume is about to be full.
    FullVolume,
}

/// Returns the TXID after which records must be kept for the slowest reader. Returns `None` if no
/// reader protects records from removal for this `cause`.
fn needed_after(readers: &[Reader], cause: Cause) -> Option<Txid> {
    let need = |reader: &Reader| match *reader {
        Reader::Replicas => (cause == Cause::Burst).then_some(Txid::ZERO),
        Reader::At(txid) => (cause != Cause::FullVolume).then_some(txid),
        Reader::Backup(txid) => {
            (!matches!(cause, Cause::ShortVolume | Cause::FullVolume)).then_some(txid)
        }
        Reader::Lender => (cause != Cause::Expired).then_some(Txid::ZERO),
        Reader::Files(txid) => Some(txid),
    };
    readers.iter().filter_map(need).min()
}

/// The position of one reader in the log. The log keeps the records after this position until this
/// value is dropped, unless the volume is almost full.
#[derive(Debug)]
pub struct ReadPosition {
    _txid: Arc<Txid>,
}

/// The positions of all readers that hold a [`ReadPosition`]. No other lock is taken while this
/// mutex is held.
#[derive(Debug, Default)]
pub(crate) struct LogReaders(Mutex<Vec<Weak<Txid>>>);

impl LogReaders {
    fn add(&self, txid: Txid) -> ReadPosition {
        let (txid, mut all) = (Arc::new(txid), self.0.lock());
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&txid));
        ReadPosition { _txid: txid }
    }

    /// Returns the lowest TXID of any reader, or `None` if there are no readers.
    pub(crate) fn slowest(&self) -> Option<Txid> {
        let all = self.0.lock();
        all.iter().filter_map(|txid| Some(*txid.upgrade()?)).min()
    }
}

/// What the backup needs to know of the log before its resets.
#[derive(Debug, Default)]
pub(super) struct Spared {
    /// Each reset leaves a gap between them.
    records: Vec<Record>,
    /// For each reset, the TXID at which the log ended, and the time.
    resets: Vec<(Txid, i64)>,
}

/// The bytes of a spared record. They count in `RecordsInMemory::spared_len` until they are freed.
struct SparedBytes {
    ltx: Bytes,
    node_len: Arc<AtomicUsize>,
}

impl AsRef<[u8]> for SparedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.ltx
    }
}

impl Drop for SparedBytes {
    fn drop(&mut self) {
        self.node_len.fetch_sub(self.ltx.len(), Ordering::Relaxed);
    }
}

impl History {
    /// Adds a reader that needs the records after `txid`.
    pub fn add_reader(&self, txid: Txid) -> ReadPosition {
        self.log_readers.add(txid)
    }

    /// Says that the backup lacks the records after `txid`, or with `None` that there is no backup.
    pub fn hold_for_backup(&self, txid: Option<Txid>) {
        let at = txid.map_or(u64::MAX, |txid| txid.0);
        self.backup_at.store(at, Ordering::Release);
        (self.spared.lock().records).retain(|record| record.meta.max_txid.0 > at);
    }

    /// Returns whether the log keeps records for a backup.
    pub fn is_held_for_backup(&self) -> bool {
        self.backup_at.load(Ordering::Acquire) != u64::MAX
    }

    /// Returns whether there is a backup that is not known to have a transaction.
    pub fn is_awaited_by_backup(&self, txid: Txid) -> bool {
        self.backup_at.load(Ordering::Acquire) < txid.0
    }

    /// Keeps all records, also the spared ones, for a backup that has yet to look where it ends.
    pub fn hold_all_for_backup(&self) {
        (self.backup_at).fetch_min(self.log.base().0, Ordering::AcqRel);
    }

    /// Keeps the records that the backup lacks in memory, before a large transaction resets the
    /// log. That transaction may be the very mistake that somebody wants to undo.
    pub(crate) fn spare_for_backup(&self, reset_ms: i64) {
        let (mut txid, end) = (self.backup_may_be_at(), self.log.end_pos().txid);
        if txid > end {
            return;
        }
        // The backup may also be before an earlier reset. Its records then come first.
        let (hold, base) = (self.backup_at.load(Ordering::Acquire), self.log.base());
        {
            let mut spared = self.spared.lock();
            (spared.records).retain(|record| record.meta.max_txid <= base);
            (spared.resets).retain(|(before, _)| (hold..base.0).contains(&before.0));
        }
        let node = &self.files.node;
        let earlier_len = node.in_memory.spared_len.load(Ordering::Relaxed);
        let mut room = (node.memory.for_transaction() / 2).saturating_sub(earlier_len);
        let mut later = Vec::new();
        while room > 0
            && let Ok(ReadAfter::Records(records)) = self.log.read_after(txid, room)
        {
            for Record { meta, ltx } in records {
                (txid, room) = (meta.max_txid, room.saturating_sub(ltx.len()));
                let node_len = node.in_memory.spared_len.clone();
                node_len.fetch_add(ltx.len(), Ordering::Relaxed);
                let ltx = Bytes::from_owner(SparedBytes { ltx, node_len });
                later.push(Record { meta, ltx });
            }
        }
        let mut spared = self.spared.lock();
        spared.records.append(&mut later);
        spared.resets.push((end, reset_ms));
    }

    /// Returns when the transaction after `txid` was committed, if that one has reset the log.
    pub fn reset_after(&self, txid: Txid) -> Option<i64> {
        let spared = self.spared.lock();
        let reset = spared.resets.iter().find(|(before, _)| *before == txid);
        reset.map(|(_, ms)| *ms)
    }

    /// Returns the spared records after a transaction, up to the next reset.
    pub fn spared_after(&self, mut txid: Txid) -> Vec<Record> {
        let mut following = Vec::new();
        for record in &self.spared.lock().records {
            if record.meta.min_txid == txid.next() {
                txid = record.meta.max_txid;
                following.push(record.clone());
            }
        }
        following
    }

    /// Returns the oldest TXID of this log at which the backup may be. A replica learns of uploads
    /// late, so the backup may have passed a reset of its log.
    fn backup_may_be_at(&self) -> Txid {
        Txid(self.backup_at.load(Ordering::Acquire)).max(self.log.base())
    }

    /// Returns the TXID after which the log keeps its records for the backup, also future ones.
    fn held_after(&self) -> Option<Txid> {
        let (txid, max_len) = (
            self.backup_may_be_at(),
            self.files.node.log_options.retention_bytes,
        );
        (self.log.len_after(txid) <= max_len).then_some(txid)
    }

    /// Returns the TXID after which the log has records that the backup may lack.
    fn backup_lacks_after(&self) -> Option<Txid> {
        (self.held_after()).filter(|txid| *txid < self.log.end_pos().txid)
    }

    /// Returns whether the backup can still use records of the log, or spared ones.
    pub(crate) fn has_records_for_backup(&self) -> bool {
        self.backup_lacks_after().is_some() || !self.spared.lock().records.is_empty()
    }

    /// Returns the last TXID that may be compacted. The backup wants each position, and its
    /// snapshot needs the one at which it ends. Commits may come before the compaction begins.
    pub(crate) fn compactable_upto(&self) -> Txid {
        let snapshot = (self.log_readers.slowest()).filter(|_| self.is_held_for_backup());
        let wanted = self.held_after().into_iter().chain(snapshot);
        wanted.min().unwrap_or(Txid(u64::MAX))
    }

    /// Returns the TXID after which records must be kept for the log's readers. If the database's
    /// files may lag behind the log, `in_files` is the last TXID that they contain.
    pub(crate) fn needed_after(&self, cause: Cause, in_files: Option<Txid>) -> Option<Txid> {
        let readers = [
            self.files
                .node
                .history
                .is_wanted()
                .then_some(Reader::Replicas),
            self.log_readers.slowest().map(Reader::At),
            self.backup_lacks_after().map(Reader::Backup),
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
        assert_eq!(needs(&[Reader::Backup(Txid(7))]), [at, at, at, None, None]);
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
