//! The calls with which replication keeps rows behind the files that were written before them.
//! The crate `files` implements them.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use litefs_ltx::{Pos, Txid};

use super::NodeContext;

/// The ordinary files that follow the hidden database (`litefs_base::FILES_DB`) on this node.
pub trait PlacedFiles: Send + Sync {
    /// Returns the position of the last change of a name, if the database is at `end`. The commits
    /// after it have only pieces of unfinished files. Does not block.
    fn last_name(&self, end: Pos) -> Pos;
    /// Waits until programs see the files of a transaction. Returns whether they do.
    fn wait_for(&self, txid: Txid, patience: Duration) -> bool;
    /// Learns that a snapshot begins or ends to replace the database, perhaps with another history.
    fn forget_position(&self, is_being_replaced: bool);
    /// Learns that this node begins an epoch. Removals whose rows are lost do not count.
    fn begin_epoch(&self);
    /// Waits until programs on a new primary see the files that were open on the last one.
    fn await_open_files(&self);
    /// Learns that this node gives up commits of another database. Does not block.
    fn note_lost_rows(&self);
    /// Returns whether the primary of an epoch may lack a file that a program here has just closed.
    fn are_owed_to(&self, epoch: u64) -> bool;
    /// Returns this node's section `files`, as text that nodes can compare.
    fn section(&self) -> String;
    /// Returns whether the patterns in force include a path.
    fn covers(&self, path: &Path) -> bool;
    /// Returns whether the file at a path is what this node has placed or stored.
    fn has_placed(&self, path: &Path) -> bool;
    /// Learns that the file at a path is a database from now on. Does not block.
    fn hand_over(&self, path: &Path);
    /// Waits for the system call with which a file is being placed. No further one touches the
    /// path of a database whose lock the caller holds (INV-FILES-7).
    fn await_placer(&self);
    /// Measures this node's volume, unless it has no limit.
    fn room(&self) -> Option<litefs_base::room::Room>;
    /// Returns whether the volume can hold a table of this length, and its files. The status
    /// reports a refusal. With `logged_to`, the new pages come as records that end there, not as a
    /// snapshot.
    fn admit_table(&self, len: u64, logged_to: Option<Txid>) -> bool;
    /// Tells the operator that the newest rows of some databases may name lost files.
    fn report_rows(&self, dbs: &[litefs_base::DbName]);
}

impl NodeContext {
    /// Returns the replicated files, if this node has the section `files`.
    #[must_use]
    pub fn placed_files(&self) -> Option<Arc<dyn PlacedFiles>> {
        self.hooks.files.get()?.upgrade()
    }

    /// Keeps replicated files away from a database's path, while the caller holds that database's
    /// lock (INV-FILES-7).
    pub(crate) fn keep_placer_out(&self) {
        self.placed_files().inspect(|files| files.await_placer());
    }

    /// Returns whether the section `files` includes a path.
    #[must_use]
    pub fn is_among_files(&self, path: &Path) -> bool {
        match self.placed_files() {
            Some(files) => files.covers(path),
            None => (self.hooks.section.get()).is_some_and(|it| it.covers(path)),
        }
    }
}
