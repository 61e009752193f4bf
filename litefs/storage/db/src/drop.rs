//! The state that litefs keeps after a database is dropped. The log records the drop, and TXIDs
//! continue if the database is created again.
//!
//! Once the log is no longer needed, `store::removed` keeps only its position. If the name is used
//! again, the new log starts after that position.

use std::path::Path;

use litefs_ltx::{PageSize, Pos};

use super::log::{Log, Older, RecordMeta};
use super::{Db, DbError, Marker, NodeContext, PageChecksums};
use litefs_base::DbName;

/// Where a removed database ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ended {
    /// Position after its removal.
    pub pos: Pos,
    /// Epoch in which it was removed.
    pub epoch: u64,
    /// When, in milliseconds since 1970.
    pub when_ms: i64,
}

impl Db {
    /// Returns where a dropped database ended, if only its log is left. It must have no files, no
    /// handles, no waiting commit, and nothing that is kept for an operator or the backup.
    #[must_use]
    pub fn remains(&self) -> Option<Ended> {
        if self.published().page_count > 0 || self.log.is_broken() || self.gate().is_ahead() {
            return None;
        }
        if self.history.has_records_for_backup() {
            return None;
        }
        let end = self.log.end();
        let ended = Ended {
            pos: self.log.end_pos(),
            epoch: end.map_or(0, |end| end.epoch),
            when_ms: end.map_or(0, |end| end.timestamp_ms),
        };
        {
            let inner = self.state.try_lock()?;
            let is_at_rest = inner.page_count == 0
                && inner.pos == ended.pos
                && inner.hidden_pos().is_none()
                && inner.forwarded().is_none()
                && inner.as_writable().is_none_or(|w| w.oversized.is_none())
                && inner.in_doubt().is_none()
                && !self.replica().serves_readers();
            let is_open = {
                let handles = self.reader_state.handles.lock();
                handles.count > 0 || !handles.left_behind.is_empty()
            };
            if !is_at_rest || is_open || self.history.log_readers.slowest().is_some() {
                return None;
            }
        }
        let p = &self.paths;
        let is_there = |path: &Path| std::fs::symlink_metadata(path).is_ok();
        let has_files = [&p.main, &p.wal, &p.shm, &p.journal]
            .into_iter()
            .any(|path| is_there(path));
        let is_kept = ["lost", "quarantine"].iter().any(|dir| {
            let entries = std::fs::read_dir(p.meta.join(dir));
            entries.is_ok_and(|mut entries| entries.next().is_some())
        });
        let is_used = self.programs.is_index_open() || self.replica().handles_in_mount() > 0;
        (!has_files && !is_kept && !is_used && !self.files.is_marked(Marker::Lent)).then_some(ended)
    }

    /// Starts the log of a new database where an earlier one of that name ended. Leaves a log that
    /// is not empty alone.
    ///
    /// # Errors
    /// The disk fails.
    pub fn begin_after(
        node: &NodeContext,
        name: &DbName,
        meta: &Path,
        ended: &Ended,
    ) -> Result<(), DbError> {
        let log_error = DbError::of_log(name);
        let (log, opened) =
            Log::open(node.disk.clone(), meta, node.log_options).map_err(log_error)?;
        if opened.end.is_some() {
            return Ok(());
        }
        let page_size = PageSize::DEFAULT;
        // Without page checksums, a start would compare all pages with a log that has none.
        let extra = serde_json::json!({"name": name.as_str(), "page_count": 0, "page_size": 0});
        PageChecksums::new(page_size)
            .persist(
                &*node.disk,
                meta,
                ended.pos,
                extra.to_string().as_bytes(),
                true,
            )
            .map_err(|e| DbError::io("write", meta)(std::io::Error::other(e)))?;
        log.restart(&base_after(ended), Older::Remove)
            .map_err(log_error)
    }

    /// Like [`Db::begin_after`], for an open database without transactions. Programs may have its
    /// empty file open.
    ///
    /// # Errors
    /// The log fails.
    pub fn go_on_after(&self, ended: &Ended) -> Result<(), DbError> {
        let mut inner = self.state.lock();
        if inner.pos != Pos::ZERO || inner.page_count > 0 || self.log.end().is_some() {
            return Ok(());
        }
        self.history
            .restart_log(&base_after(ended), Older::Remove)?;
        inner.pos = ended.pos;
        self.status
            .publish(&self.log, &inner, inner.hidden_pos(), ended.when_ms);
        // A new log is on disk. A gated removal is confirmed only once replicas say so.
        *self.status.durable.lock() = ended.pos;
        Ok(())
    }
}

/// Makes the record with which a log begins after a removed database.
fn base_after(ended: &Ended) -> RecordMeta {
    RecordMeta {
        epoch: ended.epoch,
        timestamp_ms: ended.when_ms,
        ..RecordMeta::at(ended.pos, PageSize::DEFAULT, 0)
    }
}
