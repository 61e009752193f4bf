//! The calls with which replication keeps rows behind the files that were written before them.
//! The crate `files` implements them.

use std::sync::Arc;
use std::time::Duration;

use ltx::{Pos, Txid};

use super::NodeContext;

/// The ordinary files that follow the hidden database (`litefs_base::FILES_DB`) on this node.
pub trait PlacedFiles: Send + Sync {
    /// Returns the position of the last change of a name, if the database is at `end`. The commits
    /// after it have only pieces of unfinished files. Does not block.
    fn last_name(&self, end: Pos) -> Pos;
    /// Waits until programs see the files of a transaction. Returns whether they do.
    fn wait_for(&self, txid: Txid, patience: Duration) -> bool;
    /// Learns that a snapshot is about to replace the database, perhaps with another history.
    fn forget_position(&self);
    /// Learns that this node begins an epoch. Removals whose rows are lost do not count.
    fn begin_epoch(&self);
    /// Returns this node's section `files`, as text that nodes can compare.
    fn section(&self) -> String;
}

impl NodeContext {
    /// Returns the replicated files, if this node has the section `files`.
    #[must_use]
    pub fn placed_files(&self) -> Option<Arc<dyn PlacedFiles>> {
        self.hooks.files.get()?.upgrade()
    }
}
