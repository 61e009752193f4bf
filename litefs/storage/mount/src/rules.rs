//! Rules for the names and the modes of databases, and for the locks of replicated files.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::Ordering;

use litefs_fuse::{Caller, Errno, LockRequest, OpenRequest, Volume as _};

use super::LiteVolume;
use super::names::Role;
use litefs_base::complaint::is_news;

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

    /// Wakes the streams, which send the new permissions of a database or a directory to the
    /// replicas.
    pub(super) fn publish_permissions(&self, path: &Path) {
        let all = match self.node.dirs.files.join(path).is_dir() {
            true => self.store.below(path),
            false => Vec::from_iter(self.store.at(path)),
        };
        for db in all {
            self.node.hub.publish(db.name());
        }
    }
}

/// Refuses to remove or replace another user's file in the top directory, if all users may
/// write there. A WAL or a journal counts as its database, also when it is created.
///
/// The sticky bit would do most of that. But with `fs.protected_regular` it also refuses root
/// an open with `O_CREAT`, as SQLite's (`may_create_in_sticky` in fs/namei.c).
pub(super) fn refuse_other_user(
    volume: &LiteVolume,
    path: &Path,
    caller: Caller,
) -> Result<(), Errno> {
    if caller.uid == 0 || path.parent() != Some(Path::new("")) {
        return Ok(());
    }
    let top = &volume.node.dirs.files;
    let main = top.join(Role::of(path).main(path)).symlink_metadata();
    let file = main.or_else(|_| top.join(path).symlink_metadata());
    let (Ok(top), Ok(file)) = (top.metadata(), file) else {
        return Ok(());
    };
    let is_open = top.mode() & libc::S_IWOTH != 0 && top.uid() != caller.uid;
    // A request does not name the caller's further groups.
    let is_shared = !file.is_symlink() && file.mode() & (libc::S_IWGRP | libc::S_IWOTH) != 0;
    match is_open && !is_shared && file.uid() != caller.uid {
        true => Err(Errno::EACCES),
        false => Ok(()),
    }
}

/// Refuses an exclusive lock on a replicated file, unless this node is the primary.
pub(super) fn refuse_local_lock(
    volume: &LiteVolume,
    path: &Path,
    request: &LockRequest,
) -> Result<(), Errno> {
    if request.pid == std::process::id() || !volume.watches(path) {
        return Ok(());
    }
    volume.node.mount.lock_count.fetch_add(1, Ordering::AcqRel);
    if volume.node.is_primary() {
        return Ok(());
    }
    if is_news("lock a file", "not the primary") {
        tracing::warn!(
            file = %path.display(),
            "refused an exclusive lock: it would not exclude other nodes; take it on the primary, \
             or list the file in files.except if each node may have its own"
        );
    }
    Err(Errno::ENOLCK)
}
