//! The first log and page checksums of a database whose history began in another program, or in a
//! backup.

use std::path::Path;
use std::sync::Arc;

use litefs_ltx::Pos;

use super::log::{Log, LogOptions, Older, RecordMeta};
use super::maintenance::saved_state::SavedState;
use super::{Db, DbError, PageChecksums};
use litefs_base::DbName;
use litefs_base::disk::RealDisk;

impl Db {
    /// Fills the new directory `meta` durably, so that the database opens at `pos`.
    ///
    /// # Errors
    /// The disk fails.
    pub fn begin_at(
        name: &DbName,
        meta: &Path,
        pos: Pos,
        timestamp_ms: i64,
        checksums: &PageChecksums,
        options: LogOptions,
    ) -> Result<(), DbError> {
        let (page_size, page_count) = (checksums.page_size(), checksums.page_count());
        let extra = serde_json::json!({
            "name": name.as_str(), "page_count": page_count, "page_size": page_size.get(),
        });
        checksums
            .persist(&RealDisk, meta, pos, extra.to_string().as_bytes(), true)
            .map_err(|error| DbError::io("write", meta)(std::io::Error::other(error)))?;
        // The base record has epoch 0, so the history of any primary takes precedence over this
        // history.
        let base = RecordMeta {
            timestamp_ms,
            ..RecordMeta::at(pos, page_size, page_count)
        };
        Log::open(Arc::new(RealDisk), meta, options)
            .and_then(|(log, _)| log.restart(&base, Older::Remove))
            .map_err(DbError::of_log(name))
    }

    /// Reads the name of a directory's database from its page checksums.
    #[must_use]
    pub fn recorded_name(
        disk: &dyn litefs_base::disk::Disk,
        meta: &std::path::Path,
    ) -> Option<DbName> {
        let loaded = PageChecksums::load(disk, meta).ok()?;
        let extra: SavedState = serde_json::from_slice(&loaded.extra).ok()?;
        extra.name.parse().ok()
    }
}
