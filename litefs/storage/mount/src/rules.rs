//! Rules for the names and the modes of databases.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use litefs_fuse::{Errno, OpenRequest};

use super::LiteVolume;
use super::names::Role;

impl LiteVolume {
    /// Refuses to make a database of a file with two names. Replicas would get two databases.
    pub(super) fn refuse_hard_linked(&self, main: &Path) -> Result<(), Errno> {
        if !self.store.is_hard_linked(main) {
            return Ok(());
        }
        tracing::error!(
            file = %main.display(),
            "refused to write a database that has several names (hard links): remove the other \
             names, or use symbolic links"
        );
        Err(Errno::EMLINK)
    }

    /// Looks for a database that has one name left, now that `removed` is gone.
    pub(super) fn recheck_hard_links(&self, removed: &Path) {
        for path in self.store.hard_linked() {
            match path == removed {
                // The other name may not have been reported yet.
                true => self.watcher.look_below(Path::new("")),
                false => self.watcher.look_at(&path),
            }
        }
    }

    /// Returns the mode of a new file. A companion that litefs creates for a private database is
    /// private from its first moment.
    pub(super) fn narrow_mode(&self, request: &OpenRequest<'_>, mode: u32) -> u32 {
        let (Role::Wal(main) | Role::Shm(main)) = Role::of(request.path) else {
            return mode;
        };
        let is_private = || {
            let main = self.node.dirs.files.join(&main).metadata();
            main.is_ok_and(|main| main.mode() & libc::S_IROTH == 0)
        };
        match self.is_own(request.caller) && is_private() {
            true => mode & !0o077,
            false => mode,
        }
    }

    /// Wakes the streams, which send a database's new permissions to the replicas.
    pub(super) fn publish_permissions(&self, path: &Path) {
        if let Some(db) = self.store.at(path) {
            self.node.hub.publish(db.name());
        }
    }
}
