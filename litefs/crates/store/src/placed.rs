//! The hidden database of files, as the parts that order other databases after it need it.

use std::sync::Arc;
use std::time::Duration;

use ltx::Pos;

use super::Store;
use litefs_base::DbName;
use litefs_db::{Db, DbError};

impl Store {
    /// Returns the database that carries ordinary files, if it has pages.
    #[must_use]
    pub fn files_db(&self) -> Option<Arc<Db>> {
        let db = self.dbs.read().get(&DbName::files()).cloned();
        db.filter(|db| db.published().page_count > 0)
    }

    /// Returns the position that rows need which are read now, and the newest position.
    #[must_use]
    pub fn files_needed(&self) -> Option<(Pos, Pos)> {
        let end = self.files_db()?.pos();
        let placed = self.node.placed_files();
        Some((placed.map_or(end, |files| files.last_name(end)), end))
    }

    /// Syncs the log of the files. A node counts for a row only after that (INV-FILES-2).
    ///
    /// # Errors
    /// The disk fails.
    pub fn sync_files_log(&self) -> Result<(), DbError> {
        self.files_db().map_or(Ok(()), |db| db.sync_log())
    }

    /// Waits until programs see all files that this node has. Returns whether they do.
    #[must_use]
    pub fn await_files(&self, patience: Duration) -> bool {
        let both = self.node.placed_files().zip(self.files_db());
        both.is_none_or(|(files, db)| files.wait_for(db.pos().txid, patience))
    }
}
