//! Replicated files beside the databases: their hidden database, and which of the two a file is.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use litefs_ltx::{Pos, Txid};
use litefs_sqlite_format::journal::JOURNAL_MAGIC;
use litefs_sqlite_format::wal::{WAL_HEADER_LEN, WalHeader};

use super::Store;
use litefs_base::files::{open_regular, with_suffix};
use litefs_db::{Db, DbError};

/// The companions that can have a part of a database's contents.
const COMPANIONS: [&str; 2] = ["-wal", "-journal"];
/// How long a restore or an undo waits for its files to be written.
const PLACING: Duration = Duration::from_secs(600);

/// Returns the database that a path would be such a companion of.
pub(super) fn main_of(path: &Path) -> Option<&Path> {
    let name = path.to_str()?;
    (COMPANIONS.iter().find_map(|it| name.strip_suffix(it))).map(Path::new)
}

impl Store {
    /// Returns whether a file is replicated as an ordinary one, even if it contains a database. An
    /// upload may do so. That ends when SQLite uses it (INV-FILES-5).
    #[must_use]
    pub fn is_left_to_files(&self, relative: &Path) -> bool {
        self.at(relative).is_none()
            && self.node.is_among_files(relative)
            && !self.has_companion(relative)
    }

    /// Returns whether a WAL or a journal beside a file has a part of its contents.
    fn has_companion(&self, relative: &Path) -> bool {
        let main = self.node.dirs.files.join(relative);
        COMPANIONS.iter().any(|suffix| {
            let mut head = [0; WAL_HEADER_LEN];
            open_regular(&with_suffix(&main, suffix))
                .and_then(|file| file.read_exact_at(&mut head, 0))
                .is_ok_and(|()| {
                    WalHeader::decode(&head).is_ok() || head.starts_with(&JOURNAL_MAGIC)
                })
        })
    }

    /// Tells the replicated files that a path is a database's from now on.
    pub fn take_from_files(&self, relative: &Path) {
        if let Some(files) = self.node.placed_files().filter(|it| it.covers(relative)) {
            files.hand_over(relative);
        }
    }

    /// Returns the database that carries ordinary files, if it has pages.
    #[must_use]
    pub fn files_db(&self) -> Option<Arc<Db>> {
        (self.get(litefs_base::FILES_DB)).filter(|db| db.published().page_count > 0)
    }

    /// Returns whether the cluster replicates files, and this node lacks the section. As the
    /// primary it would keep new files to itself.
    #[must_use]
    pub fn lacks_section(&self) -> bool {
        self.node.placed_files().is_none() && self.files_db().is_some()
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

    /// Waits until programs see the files of a commit that this primary has made, or else of its
    /// last one. Returns whether they do. The wait ends with the epoch: a failover may lose that
    /// commit, and then nobody places it.
    #[must_use]
    pub fn await_own_files(&self, txid: Option<Txid>) -> bool {
        let Some((files, db)) = self.node.placed_files().zip(self.files_db()) else {
            return true;
        };
        let epoch = || self.node.epoch();
        let (first, txid) = (epoch(), txid.unwrap_or(db.pos().txid));
        (0..PLACING.as_secs())
            .take_while(|_| self.node.is_primary() && epoch() == first)
            .any(|_| files.wait_for(txid, Duration::from_secs(1)))
    }
}
