//! Remembers the files of an idle database, so that a change of the role need not look at them.
//!
//! On a small machine the kernel has forgotten such files, and each look waits for the disk.
//!
//! INV-ROLE-9: a database is *untouched* only while its file has the remembered stamp, has no
//! companion, is open nowhere, and has an inotify mark. Each open or change in the mount, each
//! event of the mark, and each new position calls [`Status::touch`](crate::db::Status::touch).

use crate::db::Upkeep;

impl Upkeep<'_> {
    /// Makes the database untouched, if it qualifies. `watch` arms the mark on its file.
    pub fn note_untouched(&self, watch: impl FnOnce()) {
        if self.status.is_untouched() || self.files.handle_count("") > 0 {
            return;
        }
        // A change of the role takes this lock, so it sees only the result of the last check.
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
        watch();
        let remember = || *self.status.untouched.lock() = Some(stamp);
        // A program may have opened, written and closed the file since the first look.
        if invalidator.unless_open(&self.paths.relative, remember)
            && self.files.stamp_if_alone() != Some(stamp)
        {
            self.status.touch();
        }
    }
}
