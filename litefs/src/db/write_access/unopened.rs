//! Revokes writes to a database whose file cannot be opened, for example after `chattr +i`.
//!
//! Without this, one such file would block the handoff of all other databases.

use crate::db::replica::readers::Readers;
use crate::db::{Db, DbError};

/// Errors that say something about this process or the machine, not about one file.
const OF_ALL_FILES: [i32; 4] = [libc::EMFILE, libc::ENFILE, libc::ENOMEM, libc::EINTR];

impl Db {
    /// Revokes writes without SQLite's locks, if no program has the database open. There is no
    /// writer then, so everything can be captured. Returns whether writes are revoked.
    pub(in crate::db) fn revoke_unopened(&self, error: &DbError) -> bool {
        let is_of_file = match error {
            DbError::Io { path, source, .. } => {
                let is_of_all = source
                    .raw_os_error()
                    .is_some_and(|e| OF_ALL_FILES.contains(&e));
                *path == self.paths.mounted && !is_of_all
            }
            _ => false,
        };
        // The files lack a commit in doubt, so they cannot stand for the position.
        if !is_of_file || self.is_in_doubt() || self.handles_in_mount() > 0 {
            return false;
        }
        match self.settle_unopened() {
            Ok(is_settled) => is_settled,
            Err(why) => {
                let why = crate::base::chain(&why);
                tracing::error!(db = %self.name, why, "the database cannot be opened, so its changes cannot be captured");
                false
            }
        }
    }

    fn settle_unopened(&self) -> Result<bool, DbError> {
        if self.files.has_wal_bytes() {
            // Readers of a replica begin with an empty WAL, or with none.
            self.settle_as_replica()?;
        } else {
            self.capture_now()?;
            self.sync_log()?;
            let mut inner = self.lock();
            if self.is_writable() {
                self.become_read_only(&mut inner, Readers::None, None);
            }
        }
        if self.handles_in_mount() > 0 {
            // It can be opened after all, and a program may write it.
            self.grant_writes()?;
            self.lock().stamp = None;
            return Ok(false);
        }
        tracing::error!(
            db = %self.name, path = %self.paths.main.display(),
            "the database cannot be opened for writing, and no program has it open: it is handed \
             over with the others; fix its file (permissions, chattr -i), or this node will not \
             receive its changes"
        );
        Ok(true)
    }
}
