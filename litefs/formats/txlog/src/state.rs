//! The index of a log in memory: its files, its end, and its most recent records.

use std::collections::VecDeque;
use std::fs::File;
use std::sync::Arc;

use litefs_ltx::{Pos, Txid};

use super::record::{Kind, MAX_LTX_LEN};
use super::segment::{Entry, Segment};
use super::{Error, Finding, Record, RecordMeta, record};
use litefs_disk::Step;

#[derive(Debug, Default)]
pub(super) struct State {
    /// Oldest first.
    pub(super) sealed: VecDeque<Sealed>,
    /// Oldest first; records are appended to the last.
    pub(super) segments: VecDeque<Segment>,
    /// The last records, without a gap up to the end.
    pub(super) tail: VecDeque<Record>,
    pub(super) tail_bytes: usize,
    pub(super) end: Option<RecordMeta>,
    /// Nothing up to here can be read, because something in between is damaged.
    pub(super) floor: Txid,
    /// Counts appends. `durable` uses the same count.
    pub(super) appended: u64,
    pub(super) durable: u64,
    pub(super) durable_txid: Txid,
    /// The name of the last segment is not durable yet.
    pub(super) dir_is_dirty: bool,
    pub(super) broken: Option<Step>,
    /// The findings that `maintain` has not returned yet.
    pub(super) findings: Vec<Finding>,
}

/// A compacted segment.
#[derive(Debug, Clone)]
pub(super) struct Sealed {
    pub(super) min_txid: Txid,
    pub(super) max_txid: Txid,
    pub(super) len: u64,
    /// Time of its last transaction, once known.
    pub(super) timestamp_ms: Option<i64>,
}

impl Sealed {
    pub(super) fn name(&self) -> String {
        format!("{}-{}.ltx", self.min_txid, self.max_txid)
    }
}

/// A view of the last segment, which `append` uses without the lock of the state.
pub(super) struct Active<F = Arc<File>> {
    pub(super) file: F,
    pub(super) first: Txid,
    pub(super) len: u64,
    /// Epoch of its last record.
    pub(super) epoch: u64,
    pub(super) begun_ms: i64,
    pub(super) has_records: bool,
    pub(super) is_durable: bool,
}

impl State {
    pub(super) fn end_pos(&self) -> Pos {
        self.end.map_or(Pos::ZERO, |end| end.pos())
    }

    /// The first transaction of the oldest file, less one; or the end if there is no file.
    pub(super) fn base(&self) -> Txid {
        let first = match (self.sealed.front(), self.segments.front()) {
            (Some(sealed), _) => sealed.min_txid.prev(),
            (None, Some(segment)) => segment.first.prev(),
            (None, None) => self.end_pos().txid,
        };
        first.max(self.floor)
    }

    pub(super) fn check_usable(&self) -> Result<(), Error> {
        match self.broken {
            Some(step) => Err(Error::Broken { step }),
            None => Ok(()),
        }
    }

    /// Checks that a record may follow (INV-LOG-1) and returns where it would go.
    pub(super) fn admit(
        &self,
        meta: &RecordMeta,
        ltx_len: usize,
    ) -> Result<Option<Active<Option<Arc<File>>>>, Error> {
        self.check_usable()?;
        let is_valid = record::range_is_valid(meta, Kind::Transactions);
        if !is_valid || ltx_len == 0 || ltx_len > MAX_LTX_LEN {
            return Err(Error::invalid(meta, ltx_len));
        }
        let (end, begin) = (self.end_pos(), meta.pre_apply_pos());
        if end != begin {
            return Err(Error::NotContiguous { end, begin });
        }
        if let Some(end) = self.end
            && meta.epoch < end.epoch
        {
            return Err(Error::StaleEpoch {
                have: end.epoch,
                got: meta.epoch,
            });
        }
        Ok(self.segments.back().map(|segment| Active {
            file: segment.file.clone(),
            first: segment.first,
            len: segment.len,
            epoch: segment.last.epoch,
            begun_ms: segment.begun_ms,
            has_records: !segment.entries.is_empty(),
            is_durable: self.durable == self.appended,
        }))
    }

    /// Publishes a record that was written to the last segment.
    pub(super) fn add(&mut self, meta: &RecordMeta, offset: u64, len: u64) {
        if let Some(segment) = self.segments.back_mut() {
            segment.entries.push(Entry::of(meta, offset, len));
            segment.len = offset + len;
            segment.last = *meta;
        }
        self.end = Some(*meta);
        self.appended += 1;
    }

    /// Publishes a segment with its first record or base.
    pub(super) fn add_segment(&mut self, segment: Segment) {
        self.end = Some(segment.last);
        self.appended += 1;
        self.dir_is_dirty = true;
        self.segments.push_back(segment);
    }

    /// Forgets everything for a segment that is durable and has only a base.
    pub(super) fn become_base(&mut self, segment: Segment) {
        *self = State::default();
        self.add_segment(segment);
        self.durable = self.appended;
        self.durable_txid = self.end_pos().txid;
        self.dir_is_dirty = false;
    }

    /// Caches a record and evicts the oldest. `None` empties the cache, which must have no gap.
    pub(super) fn push_tail(&mut self, record: Option<Record>, max_bytes: usize) {
        let Some(record) = record else {
            self.tail.clear();
            self.tail_bytes = 0;
            return;
        };
        self.tail_bytes += tail_len(&record.ltx);
        self.tail.push_back(record);
        while self.tail_bytes > max_bytes
            && let Some(oldest) = self.tail.pop_front()
        {
            self.tail_bytes -= tail_len(&oldest.ltx);
        }
    }
}

/// Returns the size of a cached record, in bytes.
pub(super) fn tail_len(ltx: &[u8]) -> usize {
    ltx.len() + size_of::<Record>()
}
