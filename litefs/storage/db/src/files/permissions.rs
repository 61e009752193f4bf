//! Keeps a private database private on replicas. It is private if its mode denies others reading.
//!
//! The primary sends a database's permissions before its pages. A replica stores those of a private
//! database beside the log. So the file never appears with a wider mode, even after a crash.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::owner::{give, ids};
use crate::{DbError, DbFiles, Marker, Published, steps};
use litefs_base::Permissions;
use litefs_base::files::{if_found, open_regular, read_small, with_suffix};

/// Returns the stored permissions. A damaged file counts as missing.
fn stored(meta: &Path) -> io::Result<Option<Permissions>> {
    let bytes = if_found(read_small(meta.join(Marker::Private.file_name())))?;
    Ok(bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok()))
}

fn directory_of(main: &Path) -> io::Result<Metadata> {
    main.parent().unwrap_or(main).metadata()
}

/// Gives the stored permissions, if any, to a file that is about to become the database `main`.
pub(super) fn restrict(file: &File, meta: &Path, main: &Path) -> io::Result<()> {
    stored(meta)?.map_or(Ok(()), |permissions| apply(file, permissions, main))
}

fn apply(file: &File, permissions: Permissions, main: &Path) -> io::Result<()> {
    // A daemon that is not root must still be able to write the file.
    let mode = (permissions.mode & 0o777) | 0o600;
    if permissions.is_private() {
        let wanted = permissions.owner_in(ids(&directory_of(main)?));
        give(file, wanted, mode)?;
        let actual = ids(&file.metadata()?);
        if actual.0 != wanted.0 {
            tracing::warn!(
                path = %main.display(), wanted = wanted.0, actual = actual.0,
                "cannot give a private database to its user, whose programs cannot open it here: \
                 run litefs as root or as that user"
            );
        }
    } else if file.metadata()?.mode() & libc::S_IROTH == 0 {
        // A public database gets its owner and rights from its directory.
        let dir = directory_of(main)?;
        give(file, ids(&dir), (dir.mode() & 0o666) | mode)?;
    }
    Ok(())
}

impl DbFiles {
    /// Returns the permissions to send to other nodes; `None` if the file is gone.
    #[must_use]
    pub fn permissions(&self, published: Published) -> Option<Permissions> {
        if published.page_count == 0 && published.hidden.is_some() {
            // The first commit is only in the log so far.
            let stored = stored(&self.paths.meta).ok()?;
            return Some(stored.unwrap_or(Permissions::with_mode(0o644)));
        }
        let file = self
            .paths
            .main
            .symlink_metadata()
            .ok()
            .filter(Metadata::is_file)?;
        let mut permissions = Permissions::with_mode(file.mode() & 0o777);
        if permissions.is_private() {
            permissions.owner = ids(&file);
            permissions.directory_owner = ids(&directory_of(&self.paths.main).ok()?);
        }
        Some(permissions)
    }

    /// Adopts the permissions that the database has on the primary. `has_file` is whether the
    /// database has any pages on this node.
    ///
    /// # Errors
    /// They cannot be stored. A file that cannot be changed is only logged: it must not stop
    /// replication.
    pub fn set_permissions(&self, permissions: Permissions, has_file: bool) -> Result<(), DbError> {
        if !permissions.is_private() && has_file && self.stays_as_it_is() {
            return Ok(());
        }
        self.store_permissions(permissions, has_file)
            .map_err(DbError::io("store permissions in", &self.paths.meta))?;
        if has_file
            && self.refuse_special_files().is_ok()
            && let Err(error) = self.apply_permissions(permissions)
        {
            tracing::error!(
                db = %self.name, mode = format!("{:o}", permissions.mode), %error,
                "cannot give the database the primary's mode: run chmod on this node"
            );
        }
        Ok(())
    }

    /// Returns when the primary last announced this database as private, in ms since 1970.
    #[must_use]
    pub fn announced_ms(&self) -> Option<i64> {
        let file = self.marker_path(Marker::Private).metadata().ok()?;
        Some(file.mtime().saturating_add(1).saturating_mul(1000))
    }

    /// Gives the stored permissions to a database file that is about to get its first pages.
    pub(super) fn restrict_if_empty(&self, file: &File) -> Result<(), DbError> {
        let io = || DbError::io("change the mode of", &self.paths.main);
        if file.metadata().map_err(io())?.len() == 0 {
            restrict(file, &self.paths.meta, &self.paths.main).map_err(io())?;
            self.node
                .invalidate(|inv| inv.attributes(&self.paths.relative));
        }
        Ok(())
    }

    /// Returns whether the file of a public database keeps its mode. It does if it is public already,
    /// or if a program or an operator made it private on this node.
    fn stays_as_it_is(&self) -> bool {
        let Ok(file) = self.paths.main.metadata() else {
            return false;
        };
        let is_restricted_here = || {
            directory_of(&self.paths.main)
                .is_ok_and(|dir| file.mode() & 0o666 != dir.mode() & 0o666)
        };
        (file.mode() & libc::S_IROTH != 0 || is_restricted_here())
            && !self.is_marked(Marker::Private)
    }

    fn store_permissions(&self, permissions: Permissions, has_file: bool) -> io::Result<()> {
        let (disk, meta) = (&self.node.disk, &self.paths.meta);
        match (stored(meta)?, permissions.is_private()) {
            (None, false) => return Ok(()),
            // Without a file they are written again, for `announced_ms`.
            (Some(stored), true) if stored == permissions && has_file => return Ok(()),
            (Some(_), false) => {
                disk.remove_file(steps::PERMISSIONS, &self.marker_path(Marker::Private))?;
            }
            (_, true) => {
                let path = self.begin_marker(Marker::Private);
                let tmp = path.with_extension("tmp");
                disk.write_synced(steps::PERMISSIONS, &tmp, &serde_json::to_vec(&permissions)?)?;
                return disk.rename(steps::PERMISSIONS, &tmp, &path);
            }
        }
        disk.sync_dir(steps::PERMISSIONS, meta)
    }

    fn apply_permissions(&self, permissions: Permissions) -> io::Result<()> {
        for suffix in ["", "-wal", "-shm", "-journal"] {
            let file = match open_regular(&with_suffix(&self.paths.main, suffix)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                file => file?,
            };
            // A companion with a second name may be another user's file.
            if suffix.is_empty() || file.metadata()?.nlink() == 1 {
                apply(&file, permissions, &self.paths.main)?;
            }
            let relative = with_suffix(&self.paths.relative, suffix);
            self.node.invalidate(|inv| inv.attributes(&relative));
        }
        Ok(())
    }
}
