//! Ranges of transactions, in the form in which nodes exchange them.

use bytes::Bytes;
use litefs_ltx::{Checksum, Header, HeaderFlags, PageSize, Pgno, Pos, Txid};

use litefs_protocol::epoch_table::EpochTable;
use litefs_txlog::{Log, Record, RecordMeta};

/// Returns a position at the same TXID that no history has.
pub fn with_wrong_checksum(pos: Pos) -> Pos {
    Pos {
        post_apply_checksum: Checksum::new(!pos.post_apply_checksum.get()),
        ..pos
    }
}

/// When the commit was made that ends at a position. It can tell two commits apart whose epochs
/// are not known, as during an upgrade from release 0.3. It never shows that they are the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Origin {
    /// The position after the commit.
    pub pos: Pos,
    /// The epoch of the commit, or a later one.
    pub epoch: u64,
    /// The primary's clock at the commit, in milliseconds since 1970.
    pub timestamp_ms: i64,
}

impl Origin {
    /// Returns `None` if the log has no record of its own for that commit.
    #[must_use]
    pub fn in_log(log: &Log, pos: Pos) -> Option<Origin> {
        let meta = log.meta_ending_at(pos.txid)?;
        (meta.pos() == pos && meta.epoch > 0).then_some(Origin {
            pos,
            epoch: meta.epoch,
            timestamp_ms: meta.timestamp_ms,
        })
    }

    /// Returns whether the sender's commit is not this one. Neither sign suffices alone: records
    /// after a snapshot are logged with a later epoch, and a commit that is captured again after a
    /// power cut gets a new time.
    #[must_use]
    pub fn is_twin_of(self, theirs: Origin) -> bool {
        self.epoch < theirs.epoch && self.timestamp_ms != theirs.timestamp_ms
    }
}

/// The node that sends a database, as it described its history when the stream began.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Upstream {
    /// The epoch in which it sends.
    pub epoch: u64,
    /// `None` if it does not have the database, or runs a release without epoch tables.
    pub table: Option<EpochTable>,
    /// Its commit at the position that this node has reported.
    pub origin: Option<Origin>,
}

impl Upstream {
    /// Describes a primary whose further commits are all of its own epoch.
    #[must_use]
    pub fn primary_of(epoch: u64) -> Upstream {
        let mut table = EpochTable::default();
        table.begin(Txid::ZERO, Some(epoch));
        let (table, origin) = (Some(table), None);
        Upstream {
            epoch,
            table,
            origin,
        }
    }
}

/// A range ends at the first commit past this many bytes of frames, so that records stay small.
/// If a single transaction is larger than this, its frames are scanned in pieces (see
/// `primary::oversized`).
pub const RANGE_LEN: usize = 4 << 20;

/// What the log knows of one replicated range without reading its pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RangeMeta {
    /// Epoch in which the range was committed.
    pub epoch: u64,
    /// First transaction contained.
    pub min_txid: Txid,
    /// Last transaction contained.
    pub max_txid: Txid,
    /// Checksum of the database before `min_txid`.
    pub pre: Checksum,
    /// Checksum of the database after `max_txid`.
    pub post: Checksum,
    /// Primary's wall clock at the commit, milliseconds since 1970.
    pub timestamp_ms: i64,
    /// Pages the database has afterwards; 0 means dropped.
    pub commit: u32,
    /// Bytes per page.
    pub page_size: u32,
}

impl RangeMeta {
    /// Returns the position a database must have for the range to be applied.
    #[must_use]
    pub fn pre_pos(&self) -> Pos {
        Pos {
            txid: self.min_txid.prev(),
            post_apply_checksum: self.pre,
        }
    }

    /// Returns the position of a database after the range.
    #[must_use]
    pub fn post_pos(&self) -> Pos {
        Pos {
            txid: self.max_txid,
            post_apply_checksum: self.post,
        }
    }
}

/// One replicated range as stored in the log: its metadata, and an LTX version 3 file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LtxRange {
    /// The metadata.
    pub meta: RangeMeta,
    /// The LTX file, header to trailer. A far replica gets it packed (`packed`).
    pub ltx: Bytes,
}

/// How a primary wants its records to be applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Wants {
    /// The replica syncs the records before it acknowledges them.
    pub sync: bool,
    /// The last record is hidden. Readers see it once the primary confirms it or sends
    /// another.
    pub hides_last: bool,
}

/// The positions of a database on a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Applied {
    /// Visible to readers here.
    pub pos: Pos,
    /// Survives power loss here. Ahead of `pos` by a hidden commit ([`Wants::hides_last`]).
    pub durable: Pos,
}

/// How a snapshot begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotStart {
    /// Epoch of the primary that sends it.
    pub sender_epoch: u64,
    /// Position at which the snapshot starts.
    pub start: Pos,
    /// Bytes per page.
    pub page_size: u32,
    /// Pages the database had at `start`.
    pub page_count: u32,
    /// First page that may follow.
    pub next: Pgno,
    /// This is a delta snapshot: it leaves out the pages that the replica has.
    pub is_delta: bool,
}

/// The most positions that one `History` holds.
pub const MAX_MILESTONES: usize = 4096;

/// The state that threads can read without the database's lock.
#[derive(Debug, Clone, Copy, Default)]
pub struct Published {
    /// Newest position.
    pub pos: Pos,
    /// The epoch at that position. The log may be ahead, and in a later epoch.
    pub epoch: u64,
    /// Time of the newest transaction, milliseconds since 1970.
    pub timestamp_ms: i64,
    /// Pages the database has.
    pub page_count: u32,
    /// Bytes per page; 0 while there are none.
    pub page_size: u32,
    /// The position after the hidden commit, if there is one.
    pub hidden: Option<Pos>,
    /// The position whose pages a replica is writing. Readers may see them already.
    pub arriving: Option<Pos>,
}

impl Published {
    /// Returns the epoch at this or a later position of the files.
    ///
    /// A client takes a later epoch for proof that a node shows all commits of earlier ones. So the
    /// epoch of the log's end does not count while those commits are still hidden.
    #[must_use]
    pub fn epoch_at(&self, pos: Pos, log: &Log) -> u64 {
        match log.end() {
            Some(end) if end.pos() == pos => end.epoch,
            _ if pos == self.pos => self.epoch,
            end => (log.meta_ending_at(pos.txid).or(end)).map_or(0, |meta| meta.epoch),
        }
    }
}

/// A range names a page size that SQLite does not have.
#[derive(Debug, thiserror::Error)]
#[error("a range with page size {0}")]
pub struct BadPageSize(u32);

/// Returns a range's metadata in the form of the log.
///
/// # Errors
/// [`BadPageSize`].
pub fn to_log(meta: &RangeMeta) -> Result<RecordMeta, BadPageSize> {
    let page_size = PageSize::new(meta.page_size).ok_or(BadPageSize(meta.page_size))?;
    Ok(RecordMeta {
        epoch: meta.epoch,
        min_txid: meta.min_txid,
        max_txid: meta.max_txid,
        pre_apply_checksum: meta.pre,
        post_apply_checksum: meta.post,
        timestamp_ms: meta.timestamp_ms,
        commit: meta.commit,
        page_size,
        wal: None,
    })
}

/// Returns the header that litefs gives to the LTX file of a range.
pub fn ltx_header(meta: &RecordMeta, node_id: u64) -> Header {
    Header {
        flags: HeaderFlags::TRACKED,
        page_size: meta.page_size,
        commit: meta.commit,
        min_txid: meta.min_txid,
        max_txid: meta.max_txid,
        timestamp_ms: meta.timestamp_ms,
        pre_apply_checksum: (meta.min_txid.0 > 1).then_some(meta.pre_apply_checksum),
        wal_offset: 0,
        wal_size: 0,
        // The log's own record holds the WAL cursor.
        wal_salt1: 0,
        wal_salt2: 0,
        node_id,
    }
}

/// Returns a record's metadata in the form of the stream.
pub fn from_log(meta: &RecordMeta) -> RangeMeta {
    RangeMeta {
        epoch: meta.epoch,
        min_txid: meta.min_txid,
        max_txid: meta.max_txid,
        pre: meta.pre_apply_checksum,
        post: meta.post_apply_checksum,
        timestamp_ms: meta.timestamp_ms,
        commit: meta.commit,
        page_size: meta.page_size.get(),
    }
}

impl From<Record> for LtxRange {
    fn from(record: Record) -> LtxRange {
        LtxRange {
            meta: from_log(&record.meta),
            ltx: record.ltx,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use litefs_base::disk::RealDisk;
    use litefs_txlog::{LogOptions, ltx_meta};

    #[test]
    fn hidden_commits_of_a_later_epoch_do_not_raise_the_epoch_of_those_that_are_shown() {
        let dir = tempfile::tempdir().unwrap();
        let options = LogOptions::new(ltx_meta);
        let (log, _) = Log::open(Arc::new(RealDisk), dir.path(), options).unwrap();
        let mut ends = vec![Pos::ZERO];
        for (txid, epoch) in [(1, 4), (2, 5), (3, 6)] {
            let pos = Pos {
                txid: Txid(txid),
                post_apply_checksum: Checksum::new(txid),
            };
            let meta = RecordMeta {
                epoch,
                pre_apply_checksum: ends[ends.len() - 1].post_apply_checksum,
                ..RecordMeta::at(pos, PageSize::DEFAULT, 1)
            };
            log.append(&meta, b"ltx").unwrap();
            ends.push(pos);
        }
        let shown = Published {
            pos: ends[1],
            epoch: 4,
            ..Published::default()
        };
        assert_eq!([1, 2, 3].map(|i| shown.epoch_at(ends[i], &log)), [4, 5, 6]);
    }
}
