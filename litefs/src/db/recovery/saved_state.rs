//! Saves the position and page checksums now and then, and brings them to the log's end at a start.

use ltx::{Decoder, PageSize, Pos};
use serde::{Deserialize, Serialize};

use super::plan::LogHealth;
use crate::base::DbName;
use crate::db::capture::wal::RANGE_LEN;
use crate::db::files::markers::Marker;
use crate::db::log::{self, Older, ReadAfter, WalCursor};
use crate::db::page_checksums::{Loaded, PageChecksums, Unusable};
use crate::db::{Db, DbError, Inner, Stamp, Trust};

/// The state that is saved with the page checksums.
#[derive(Debug, Default, Serialize, Deserialize)]
struct SavedState {
    cursor: Option<[u32; 5]>,
    stamp: Option<(u64, i64, i64, u64)>,
    page_count: u32,
    page_size: u32,
    /// The name of the database, in case the file that holds the name is damaged.
    #[serde(default)]
    name: String,
    /// The database file as a clean end left it.
    #[serde(default)]
    end: Option<(u64, i64, i64, u64)>,
}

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

impl Db {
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

    /// Reads the name of a directory's database from its page checksums.
    #[must_use]
    pub fn recorded_name(
        disk: &dyn crate::base::disk::Disk,
        meta: &std::path::Path,
    ) -> Option<DbName> {
        let loaded = PageChecksums::load(disk, meta).ok()?;
        let extra: SavedState = serde_json::from_slice(&loaded.extra).ok()?;
        extra.name.parse().ok()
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
        self.log
            .restart(&meta, Older::Quarantine)
            .map_err(self.log_error())?;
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
        if self.check_position(inner.pos).is_err() {
            self.take_log_end(inner);
            return Ok(false);
        }
        loop {
            let read = self
                .log
                .read_after(inner.pos.txid, RANGE_LEN)
                .map_err(self.log_error())?;
            let ReadAfter::Records(records) = read else {
                break;
            };
            for record in records {
                if record.meta.pos() == end && self.hide_again(inner, &record)? {
                    return Ok(inner.checksums.total() == inner.pos.post_apply_checksum);
                }
                let mut decoder = Decoder::new(&record.ltx).map_err(self.ltx_error())?;
                let header = decoder.header().clone();
                if inner.page_size != Some(header.page_size) {
                    inner.checksums = PageChecksums::new(header.page_size);
                }
                inner.checksums.truncate(header.commit);
                let mut page = vec![0; header.page_size.len()];
                while let Some(pgno) = decoder.next_page(&mut page).map_err(self.ltx_error())? {
                    inner.checksums.set(pgno, ltx::page_checksum(pgno, &page));
                }
                inner.page_size = (header.commit > 0).then_some(header.page_size);
                inner.page_count = header.commit;
                inner.pos = record.meta.pos();
                inner.cursor = record.meta.wal;
                inner.stamp = None;
            }
        }
        Ok(inner.pos == end && inner.checksums.total() == end.post_apply_checksum)
    }

    fn take_log_end(&self, inner: &mut Inner) {
        if let Some(end) = self.log.end() {
            inner.pos = end.pos();
            inner.cursor = end.wal;
            inner.page_count = end.commit;
            inner.page_size = (end.commit > 0).then_some(end.page_size);
        }
        inner.checksums = PageChecksums::new(inner.page_size.unwrap_or(PageSize::DEFAULT));
        inner.stamp = None;
    }

    /// Saves the state that the next start needs. `durable` also syncs log and files, as for a
    /// clean stop.
    ///
    /// # Errors
    /// The disk or the log fails.
    pub fn persist(&self, durable: bool) -> Result<(), DbError> {
        self.persist_locked(&mut self.lock(), durable)
    }

    pub(in crate::db) fn persist_locked(
        &self,
        inner: &mut Inner,
        durable: bool,
    ) -> Result<(), DbError> {
        if durable && inner.in_doubt().is_some() {
            self.files.mark(Marker::Healing)?; // INV-HELD-1
        } else if durable && self.is_writable() {
            self.capture_wal_locked(inner)?;
        }
        if durable {
            self.log.sync().map_err(self.log_error())?;
            self.files.sync_contents()?;
            if !self.is_writable() && !inner.has_readers() {
                inner.stamp = self.files.stamp();
            }
        }
        let end = durable.then(|| self.files.stamp()).flatten();
        let extra = SavedState {
            name: self.name.to_string(),
            end: end.map(stamp_into),
            cursor: inner.cursor.map(cursor_into),
            stamp: self
                .stamp_of_idle_replica(inner)
                .or(inner.stamp)
                .map(stamp_into),
            page_count: inner.page_count,
            page_size: inner.page_size.map_or(0, PageSize::get),
        };
        let extra = serde_json::to_vec(&extra).unwrap_or_default();
        inner
            .checksums
            .persist(
                &*self.node.disk,
                &self.paths.meta,
                inner.pos,
                &extra,
                durable,
            )
            .map_err(|e| DbError::io("write", &self.paths.meta)(std::io::Error::other(e)))
    }

    /// Returns the stamp of a replica's file that alone has the position, if any later write
    /// changes the stamp. A start after a kill that finds it unchanged reads no page.
    fn stamp_of_idle_replica(&self, inner: &Inner) -> Option<Stamp> {
        let is_idle = !self.is_writable()
            && !inner.has_readers()
            && inner.trouble.is_none()
            && inner.pos == self.log.end_pos()
            && self.damaged_count() == 0
            && !self
                .has_lockless_writer
                .load(std::sync::atomic::Ordering::Acquire)
            && !self.has_wal();
        let stamp = is_idle.then(|| self.files.stamp())?;
        stamp.filter(|stamp| stamp.is_settled(false))
    }
}

/// The change counter is not saved, so it is taken from the file as it is `now`.
fn stamp_from((size, s, ns, ino): (u64, i64, i64, u64), now: Option<Stamp>) -> Stamp {
    Stamp {
        size,
        mtime: (s, ns),
        ino,
        counter: now.map(|now| now.counter).unwrap_or_default(),
    }
}

fn stamp_into(s: Stamp) -> (u64, i64, i64, u64) {
    (s.size, s.mtime.0, s.mtime.1, s.ino)
}

fn cursor_from(c: [u32; 5]) -> WalCursor {
    WalCursor {
        salt1: c[0],
        salt2: c[1],
        frame_no: c[2],
        checksum1: c[3],
        checksum2: c[4],
    }
}

fn cursor_into(c: WalCursor) -> [u32; 5] {
    [c.salt1, c.salt2, c.frame_no, c.checksum1, c.checksum2]
}
