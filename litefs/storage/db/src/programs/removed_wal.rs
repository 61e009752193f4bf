//! Detects programs that still write to a WAL after it was unlinked (see `write_access::cut_off`).

use std::fs::File;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::Programs;
use litefs_base::files::with_suffix;

/// How long after an unlink the kernel may take to report the last close.
const CLOSES: Duration = Duration::from_millis(500);

/// An unlinked WAL.
#[derive(Debug)]
pub(crate) struct Removed {
    pub(crate) file: litefs_fuse::KnownFile,
    /// The inode of its database file. It stays unique while a program has that file open.
    main_ino: u64,
    at: Instant,
    is_told: bool,
}

impl Programs {
    /// Notes that the WAL is about to be unlinked. Programs may still have it open.
    pub fn wal_loses_name(&self) {
        let wal = with_suffix(&self.files.paths.relative, "-wal");
        let invalidator = self.files.node.invalidator();
        let file = invalidator.and_then(|inv| inv.file(&wal));
        *self.removed.lock() = file
            .zip(self.files.main_ino())
            .map(|(file, main_ino)| Removed {
                file,
                main_ino,
                at: Instant::now(),
                is_told: false,
            });
    }

    /// Returns whether a program has an unlinked WAL open, or has only just closed it.
    pub(crate) fn has_unlinked_wal(&self) -> bool {
        let removed = self.removed.lock();
        removed.as_ref().is_some_and(|r| r.file.removed().is_some())
    }

    /// Returns the unlinked WAL that programs still write, if there is one.
    #[must_use]
    pub fn removed_wal(&self) -> Option<Arc<File>> {
        let removed = self.removed.lock();
        let removed = removed.as_ref().filter(|r| r.at.elapsed() >= CLOSES)?;
        let wal = removed.file.removed()?;
        // Another inode means that the database was removed too, and a new one has its name.
        (self.files.main_ino() == Some(removed.main_ino)).then_some(wal)
    }

    /// Warns once that programs write an unlinked WAL.
    pub fn tell_of_removed_wal(&self) {
        if self.removed_wal().is_some()
            && let Some(removed) = &mut *self.removed.lock()
            && !std::mem::replace(&mut removed.is_told, true)
        {
            tracing::warn!(
                db = %self.files.name,
                "the WAL of this database was removed while a program has it open: the program's \
                 commits are not replicated until it closes the database; have it reopen the \
                 database, and remove `-wal` and `-shm` only while no program runs"
            );
        }
    }
}
