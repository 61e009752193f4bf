//! Loads the saved position and page checksums at startup, and updates them by replaying the newer
//! records of the log.

use litefs_ltx::{Decoder, PageSize, Pos};

use super::plan::LogHealth;
use crate::log::{self, Older, ReadAfter};
use crate::maintenance::saved_state::{SavedState, cursor_from, stamp_from};
use crate::page_checksums::{Loaded, Unusable};
use crate::range::RANGE_LEN;
use crate::{Content, DbError, Inner, PageChecksums, Recovery, Stamp, Trust};

/// What a start knows after it has read the saved state and the log.
#[derive(Debug)]
pub(super) struct Restored {
    /// The page checksums are those of the position.
    pub(super) has_checksums: bool,
    /// The database file as a clean stop left it.
    pub(super) end_stamp: Option<Stamp>,
    /// The log had lost its end, and now continues from the page checksums.
    pub(super) is_log_continued: bool,
    pub(super) log: LogHealth,
}

impl Recovery<'_> {
    /// Reads the saved state, and replays the newer ranges of the log over it.
    pub(super) fn restore_state(
        &self,
        inner: &mut Inner,
        trust: Trust,
        log: LogHealth,
    ) -> Result<Restored, DbError> {
        let loaded = match PageChecksums::load(&*self.node.disk, &self.paths.meta) {
            Ok(loaded) => Some(loaded),
            Err(Unusable::Missing) => None,
            Err(why) if trust == Trust::Nothing => {
                tracing::info!(
                    db = %self.name, path = %self.paths.meta.join("page-checksums.*").display(), %why,
                    "page checksums are not whole, as after a power cut: all pages are read"
                );
                None
            }
            Err(why) => {
                tracing::error!(
                    db = %self.name, path = %self.paths.meta.join("page-checksums.*").display(), %why,
                    "page checksums are damaged: they are rebuilt from all pages"
                );
                None
            }
        };

        let loaded = loaded.map(|table| {
            let extra: SavedState = serde_json::from_slice(&table.extra).unwrap_or_default();
            (table, extra)
        });
        let is_log_continued = match &loaded {
            Some((table, extra)) if log == LogHealth::EndLost => {
                self.continue_from_checksums(table, extra)?
            }
            _ => false,
        };
        Ok(Restored {
            is_log_continued,
            log,
            end_stamp: loaded
                .as_ref()
                .and_then(|(_, extra)| extra.end)
                .map(|end| stamp_from(end, self.files.stamp())),
            has_checksums: self.restore_checksums(inner, loaded)?,
        })
    }

    /// Resets the log to the position of the page checksums, if damage made it end before that.
    /// Returns whether it did.
    fn continue_from_checksums(&self, table: &Loaded, extra: &SavedState) -> Result<bool, DbError> {
        let (Some(end), Some(page_size)) = (self.log.end(), PageSize::new(extra.page_size)) else {
            return Ok(false);
        };
        if table.at.txid <= end.max_txid {
            return Ok(false);
        }
        let meta = log::RecordMeta {
            min_txid: table.at.txid,
            max_txid: table.at.txid,
            post_apply_checksum: table.at.post_apply_checksum,
            commit: extra.page_count,
            page_size,
            wal: extra.cursor.map(cursor_from),
            ..end
        };
        tracing::warn!(db = %self.name, was = %end.pos(), now = %table.at, "the log continues from the position of the page checksums");
        self.history.restart_log(&meta, Older::Quarantine)?;
        Ok(true)
    }

    /// Brings the checksums to the log's end. Returns whether they are those of its position.
    fn restore_checksums(
        &self,
        inner: &mut Inner,
        loaded: Option<(Loaded, SavedState)>,
    ) -> Result<bool, DbError> {
        let end = self.log.end_pos();
        if let Some((loaded, extra)) = loaded {
            inner.page_size = PageSize::new(extra.page_size).filter(|_| extra.page_count > 0);
            inner.page_count = extra.page_count;
            inner.pos = loaded.at;
            inner.checksums = loaded.checksums;
            inner.cursor = extra.cursor.map(cursor_from);
            inner.stamp = (extra.stamp).map(|saved| stamp_from(saved, self.files.stamp()));
        } else if self.log.end().is_some() && self.log.base().0 > 0 {
            // The state before the log's first record is unknown, so all pages must be read.
            self.take_log_end(inner);
            return Ok(end == Pos::ZERO);
        }
        if inner.pos == end {
            return Ok(true);
        }
        if self.history.check_position(inner.pos).is_err() {
            self.take_log_end(inner);
            return Ok(false);
        }
        loop {
            let read = self
                .log
                .read_after(inner.pos.txid, RANGE_LEN)
                .map_err(self.files.log_error())?;
            let ReadAfter::Records(records) = read else {
                break;
            };
            for record in records {
                if record.meta.pos() == end
                    && let Some(inner) = inner.read_only()
                    && self.replica.hide_again(inner, &record)?
                {
                    return Ok(inner.checksums.total() == inner.pos.post_apply_checksum);
                }
                let mut decoder = Decoder::new(&record.ltx).map_err(self.files.ltx_error())?;
                let header = decoder.header().clone();
                let mut sums = Vec::new();
                let mut page = vec![0; header.page_size.len()];
                while let Some(pgno) = decoder
                    .next_page(&mut page)
                    .map_err(self.files.ltx_error())?
                {
                    sums.push((pgno, litefs_ltx::page_checksum(pgno, &page)));
                }
                inner.advance(record.meta.pos(), header.page_size, header.commit, &sums);
                inner.cursor = record.meta.wal;
                inner.stamp = None;
            }
        }
        Ok(inner.pos == end && inner.checksums.total() == end.post_apply_checksum)
    }

    fn take_log_end(&self, inner: &mut Content) {
        if let Some(end) = self.log.end() {
            inner.pos = end.pos();
            inner.cursor = end.wal;
            inner.page_count = end.commit;
            inner.page_size = (end.commit > 0).then_some(end.page_size);
        }
        inner.checksums = PageChecksums::new(inner.page_size.unwrap_or(PageSize::DEFAULT));
        inner.stamp = None;
    }
}
