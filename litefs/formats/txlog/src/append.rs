//! Appends records to the last segment, and starts new segments.

use std::fs::File;
use std::io::IoSlice;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use litefs_ltx::Txid;

use super::record::Kind;
use super::segment::{Entry, SEGMENT_HEADER_LEN, Segment};
use super::state::{Active, tail_len};
use super::{Error, Log, Record, RecordMeta, encrypted, record, segment, steps};
use litefs_disk::OpenMode;

/// The zeros that one write puts ahead of the records. More would delay the next sync.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// How much of it is left when there is more.
const LOW_ON_ROOM: u64 = 8 << 10;

/// A longer record gets a segment of its own, because a merge would have it in memory twice.
const ALONE_LEN: usize = 8 << 20;

#[derive(Debug, Default)]
pub(super) struct Writer {
    /// An append failed and its bytes are still in the file.
    must_cut: bool,
    /// Up to where the segment that begins with a transaction has zeros for the records to come.
    prepared: (Txid, u64),
}

impl Log {
    /// Adds a record; it is in the file, but not durable before [`sync`](Log::sync).
    ///
    /// # Errors
    /// `NotContiguous`, `StaleEpoch`, `InvalidRecord` and `Io` leave the log as it was; in
    /// particular it can be appended to once a full disk has room again.
    pub fn append(&self, meta: &RecordMeta, ltx: &[u8]) -> Result<(), Error> {
        let mut writer = self.writer.lock();
        let last = self.state.lock().admit(meta, ltx.len())?;
        let active = last.map(|last| self.open_last(last)).transpose()?;
        if writer.must_cut
            && let Some(active) = &active
        {
            self.cut(active)?; // before a new segment could begin: INV-LOG-3
            *writer = Writer::default();
        }
        let stored = encrypted::encrypt(self.options.key, meta, ltx)
            .map_err(|e| Error::io(steps::APPEND, &self.paths.segments, e))?;
        let header = record::encode_header(meta, Kind::Transactions, &stored);
        match active {
            Some(active) if !self.must_rotate(&active, meta, ltx.len())? => {
                let len = self.append_to(&mut writer, &active, &header, &stored)?;
                self.prepare(&mut writer, &active, active.len + len);
                let copy = self.tail_copy(meta, ltx);
                let mut state = self.state.lock();
                state.add(meta, active.len, len);
                state.push_tail(copy, self.options.tail_cache_bytes);
            }
            _ => {
                let segment = self.rotate(meta, &header, &stored)?;
                let copy = self.tail_copy(meta, ltx);
                let mut state = self.state.lock();
                state.add_segment(segment);
                state.push_tail(copy, self.options.tail_cache_bytes);
            }
        }
        Ok(())
    }

    /// Opens the file of the last segment, if it is closed. The lock of the writer is held.
    fn open_last(&self, last: Active<Option<Arc<File>>>) -> Result<Active, Error> {
        let file = match last.file {
            Some(file) => file,
            None => {
                let file = Arc::new(self.open_segment(last.first)?);
                if let Some(segment) = self.state.lock().segments.back_mut() {
                    segment.file = Some(file.clone());
                }
                file
            }
        };
        Ok(Active {
            file,
            first: last.first,
            len: last.len,
            epoch: last.epoch,
            begun_ms: last.begun_ms,
            has_records: last.has_records,
            is_durable: last.is_durable,
        })
    }

    /// Copies a record for readers in memory, unless it alone would fill the cache.
    fn tail_copy(&self, meta: &RecordMeta, ltx: &[u8]) -> Option<Record> {
        (tail_len(ltx) <= self.options.tail_cache_bytes).then(|| Record {
            meta: *meta,
            ltx: Bytes::copy_from_slice(ltx),
        })
    }

    /// Says whether the next record belongs into a new segment, having made sure of INV-LOG-3.
    ///
    /// A full segment waits for the next regular sync, until it has twice its length. Each epoch
    /// begins a new segment. A sealed file then holds one epoch, so the position where two
    /// histories diverge can still be found. A large record begins one too, and is sealed alone.
    fn must_rotate(&self, active: &Active, meta: &RecordMeta, len: usize) -> Result<bool, Error> {
        let must_begin = active.epoch != meta.epoch || len > ALONE_LEN;
        // Retention never removes the last segment, so one that fills slowly ends by its age.
        let is_full = active.len >= self.options.segment_bytes
            || active.len >= super::SMALL_LEN
                && self.is_expired(meta.timestamp_ms, active.begun_ms);
        if !active.has_records || !(is_full || must_begin) {
            return Ok(false);
        }
        if !active.is_durable {
            if !must_begin && active.len < self.options.segment_bytes.saturating_mul(2) {
                return Ok(false);
            }
            self.sync()?;
        }
        Ok(true)
    }

    /// Writes a record to the end of the segment and returns its length.
    fn append_to(
        &self,
        writer: &mut Writer,
        active: &Active,
        header: &[u8],
        ltx: &[u8],
    ) -> Result<u64, Error> {
        let mut parts = [IoSlice::new(header), IoSlice::new(ltx)];
        let written = self
            .disk
            .write_parts_at(steps::APPEND, &active.file, &mut parts, active.len);
        if let Err(error) = written {
            *writer = Writer {
                must_cut: self.cut(active).is_err(),
                ..Writer::default()
            };
            // Some of it may have reached the disk: the cut needs a sync like a record does.
            self.state.lock().appended += 1;
            let path = self.paths.segment(active.first);
            return Err(Error::io(steps::APPEND, &path, error));
        }
        Ok((header.len() + ltx.len()) as u64)
    }

    /// Writes zeros where the next records go, if each of them is synced. Of a record in their
    /// place nothing but its bytes has to reach the disk; one at the end of a file brings along the
    /// file's length and the place of its blocks, which takes twice as many writes.
    fn prepare(&self, writer: &mut Writer, active: &Active, end: u64) {
        let prepared = match writer.prepared {
            (first, prepared) if first == active.first => prepared.max(end),
            _ => end,
        };
        if !self.is_synced_often.load(Ordering::Relaxed) || prepared - end >= LOW_ON_ROOM {
            return;
        }
        let written = self
            .disk
            .write_all_at(steps::PREPARE, &active.file, &ZEROS, prepared);
        // On a full disk there is less room, or none.
        if written.is_ok() {
            writer.prepared = (active.first, prepared + ZEROS.len() as u64);
        }
    }

    fn cut(&self, active: &Active) -> Result<(), Error> {
        self.disk
            .set_len(steps::APPEND_CUT, &active.file, active.len)
            .map_err(|e| Error::io(steps::APPEND_CUT, &self.paths.segment(active.first), e))
    }

    /// Starts a segment with a record.
    fn rotate(&self, meta: &RecordMeta, header: &[u8], ltx: &[u8]) -> Result<Segment, Error> {
        let path = self.paths.segment(meta.min_txid);
        // A file with this name can only be left from an earlier attempt.
        let file = self.open_file(steps::ROTATE_OPEN, &path, OpenMode::Truncate)?;
        let segment_header = segment::encode_header(meta.min_txid, meta, self.options.key);
        let mut parts = [
            IoSlice::new(&segment_header),
            IoSlice::new(header),
            IoSlice::new(ltx),
        ];
        let written = self
            .disk
            .write_parts_at(steps::ROTATE_WRITE, &file, &mut parts, 0);
        if let Err(error) = written {
            let _ = self.disk.remove_file(steps::ROTATE_REMOVE, &path);
            return Err(Error::io(steps::ROTATE_WRITE, &path, error));
        }
        let offset = SEGMENT_HEADER_LEN as u64;
        let len = (header.len() + ltx.len()) as u64;
        Ok(Segment {
            file: Some(Arc::new(file)),
            first: meta.min_txid,
            entries: vec![Entry::of(meta, offset, len)],
            len: offset + len,
            last: *meta,
            begun_ms: meta.timestamp_ms,
            is_base: false,
        })
    }
}
