//! Resets a log to a new position. A crash leaves either the old log or the new one.

use std::io::IoSlice;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::append::Writer;
use super::record::{Kind, RECORD_HEADER_LEN};
use super::segment::{SEGMENT_HEADER_LEN, Segment};
use super::{Error, Log, RecordMeta, open, record, segment, steps};
use litefs_disk::OpenMode;

/// Says where the records go when a log is reset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Older {
    /// They are part of the new history: a snapshot of it replaced them.
    Remove,
    /// They may hold transactions that exist nowhere else.
    Quarantine,
}

impl Log {
    /// Resets the log to the position of `meta`, after a snapshot or a change of history.
    ///
    /// Nothing before can be served any more. When this returns the new start is durable; a crash
    /// on the way leaves either the old log or the new one.
    ///
    /// # Errors
    /// `Io` leaves the old log in place if it says so by going on; `Broken` follows if the restart
    /// was decided and then interrupted: [`reopen`](Log::reopen), or opening the log again,
    /// finishes it.
    pub fn restart(&self, meta: &RecordMeta, older: Older) -> Result<(), Error> {
        let _maintenance = self.maintenance.lock();
        let mut writer = self.writer.lock();
        let _syncer = self.syncer.lock();
        let kind = Kind::Base(older);
        if !record::range_is_valid(meta, kind) {
            return Err(Error::invalid(meta, 0));
        }
        let segment = self.decide_restart(meta, kind)?;
        let first = segment.first;
        *writer = Writer::default();
        let mut state = self.state.lock();
        self.reset_count.fetch_add(1, Ordering::AcqRel);
        state.become_base(segment); // readers release the old files first
        drop(state);
        open::finish_restart(&*self.disk, &self.paths, first, older)
            .inspect_err(|e| self.break_at(e))
    }

    /// Returns how often the log was reset since it was opened.
    #[must_use]
    pub fn reset_count(&self) -> u64 {
        self.reset_count.load(Ordering::Acquire)
    }

    /// Writes the first segment of the new log under a name that decides the restart.
    fn decide_restart(&self, meta: &RecordMeta, kind: Kind) -> Result<Segment, Error> {
        let path = self.paths.restart();
        let first = meta.max_txid.next();
        let file = self.open_file(steps::RESTART_OPEN, &path, OpenMode::Truncate)?;
        let header = segment::encode_header(first, meta, self.options.key);
        let record = record::encode_header(meta, kind, b"");
        let mut parts = [IoSlice::new(&header), IoSlice::new(&record)];
        let written = self
            .disk
            .write_parts_at(steps::RESTART_WRITE, &file, &mut parts, 0)
            .map_err(|e| Error::io(steps::RESTART_WRITE, &path, e))
            .and_then(|()| self.sync_at(steps::RESTART_SYNC, &file, &path))
            .and_then(|()| self.sync_dir_at(steps::RESTART_SYNC_DIR, &self.paths.segments));
        if let Err(error) = written {
            // If it stays, the next start would take it for a decision and drop what comes now.
            self.disk
                .remove_file(steps::RESTART_REMOVE, &path)
                .and_then(|()| {
                    self.disk
                        .sync_dir(steps::RESTART_REMOVE, &self.paths.segments)
                })
                .unwrap_or_else(|_| self.break_at(&error));
            return Err(error);
        }
        Ok(Segment {
            file: Some(Arc::new(file)),
            first,
            entries: Vec::new(),
            len: (SEGMENT_HEADER_LEN + RECORD_HEADER_LEN) as u64,
            last: *meta,
            begun_ms: meta.timestamp_ms,
            is_base: true,
        })
    }
}
