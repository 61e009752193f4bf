//! Revokes writes to a database that no program has open, without SQLite's locks.
//!
//! Most databases of a node with many are idle, and a handoff must not open each of them. A file
//! that cannot be opened, for example after `chattr +i`, must not block the handoff of the others.

use crate::replica::readers::Readers;
use crate::status::CutOff;
use crate::{DbError, Inner, WriteAccess};

/// Errors that say something about this process or the machine, not about one file.
const OF_ALL_FILES: [i32; 4] = [libc::EMFILE, libc::ENFILE, libc::ENOMEM, libc::EINTR];

impl WriteAccess<'_> {
    /// Revokes writes if no program has the database open, and its file is as it was captured.
    /// Returns whether it did.
    pub(super) fn revoke_idle(&self) -> bool {
        // No SQLite lock keeps other threads from revoking too, so this lock must.
        let (Some(invalidator), Some(_alone)) =
            (self.node.invalidator(), self.revoking.try_write())
        else {
            return false;
        };
        if self.files.handle_count("") > 0
            || self.programs.removed_wal().is_some()
            || self.status.is_borrowed()
            || *self.status.cut_off.lock() != CutOff::None
        {
            return false;
        }
        let mut inner = self.state.lock();
        if !self.status.is_writable() || !self.is_at_rest_as_captured(&inner) {
            return false;
        }
        let set_writable = |is_writable| self.status.set_writable(is_writable);
        // From here on an open waits for `inner`, as on a replica. So the files stay as they are.
        if !invalidator.unless_open(&self.paths.relative, || set_writable(false)) {
            return false;
        }
        if !self.is_at_rest_as_captured(&inner) {
            set_writable(true); // a program has opened, written and closed it just now
            return false;
        }
        let stamp = inner.stamp;
        self.become_read_only(&mut inner, Readers::None, None);
        // litefs has written no page, so the next grant has nothing to sync (INV-ROLE-7).
        if let Some(inner) = inner.read_only() {
            (inner.stamp, inner.synced) = (stamp, Some(inner.pos));
        }
        true
    }

    fn is_at_rest_as_captured(&self, inner: &Inner) -> bool {
        let untouched = *self.status.untouched.lock();
        inner.page_count > 0
            && inner.trouble.is_none()
            && inner.in_doubt().is_none()
            && inner.pending().is_none()
            && !inner.file.is_replaced()
            && !inner.file.is_provisional()
            && inner.stamp.is_some()
            && inner.stamp == untouched.or_else(|| self.files.stamp_if_alone())
    }

    /// Revokes writes after a failed open, if no program has the database open either. There is no
    /// writer then, so everything can be captured. Returns whether writes are revoked.
    pub(super) fn revoke_unopened(&self, error: &DbError) -> bool {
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
        if !is_of_file || self.primary.is_in_doubt() || self.replica.handles_in_mount() > 0 {
            return false;
        }
        match self.settle_unopened() {
            Ok(is_settled) => is_settled,
            Err(why) => {
                let why = litefs_base::chain(&why);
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
            self.primary.capture_now()?;
            self.history.sync()?;
            let mut inner = self.state.lock();
            if self.status.is_writable() {
                self.become_read_only(&mut inner, Readers::None, None);
            }
        }
        if self.replica.handles_in_mount() > 0 {
            // It can be opened after all, and a program may write it.
            self.grant_writes()?;
            self.state.lock().stamp = None;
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
