//! Remembers the file metadata of an idle database, so that litefs can grant or revoke writes
//! without checking the files on disk.
//!
//! On a machine with little memory, the kernel evicts idle files from its caches, so each check
//! would wait for the disk.
//!
//! INV-ROLE-9: a database is *untouched* only while its file matches the remembered stamp, is not
//! open, and is watched by inotify. It must also have no WAL, wal-index or journal. litefs calls
//! [`Status::touch`](crate::Status::touch) to end this state on every open or change through
//! the mount, every inotify event for the file, and every new position.

use crate::Maintenance;

impl Maintenance<'_> {
    /// Marks the database as untouched if it meets the conditions of INV-ROLE-9. `watch` must start
    /// the inotify watch on the database file, and return whether the file is watched.
    pub fn note_untouched(&self, watch: impl FnOnce() -> bool) {
        if self.status.is_untouched() || self.files.handle_count("") > 0 {
            return;
        }
        // Granting or revoking writes also takes this lock, so neither can see the remembered stamp
        // before the final check below has verified it.
        let (Some(invalidator), Some(inner)) = (self.node.invalidator(), self.state.try_lock())
        else {
            return;
        };
        if inner.page_count == 0 || inner.has_readers() {
            return;
        }
        let Some(stamp) = self.files.stamp_if_alone() else {
            return;
        };
        let remember = || *self.status.untouched.lock() = Some(stamp);
        // A program may have opened, written and closed the file since `stamp` was read.
        if invalidator.unless_open(&self.paths.relative, remember)
            && !(watch() && self.files.stamp_if_alone() == Some(stamp))
        {
            self.status.touch();
        }
    }
}
