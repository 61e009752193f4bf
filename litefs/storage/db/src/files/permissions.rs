//! Gives a replica's database, and the directories above it, the primary's modes and owners.
//!
//! The primary sends them before a database's pages. A replica creates the directories at once, and
//! stores the file's permissions beside the log. So the file never appears with a wider mode, even
//! after a crash. A database is *private* if its mode denies others reading.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use super::owner::{give, ids, inherited};
use crate::{DbError, DbFiles, Marker, Published, steps};
use litefs_base::files::{if_found, open_regular, read_small, with_suffix};
use litefs_base::{Directory, Permissions};

/// Returns the stored permissions. A damaged file counts as missing.
fn stored(meta: &Path) -> io::Result<Option<Permissions>> {
    let bytes = if_found(read_small(meta.join(Marker::Permissions.file_name())))?;
    Ok(bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok()))
}

fn directory_of(main: &Path) -> io::Result<Metadata> {
    main.parent().unwrap_or(main).metadata()
}

/// Gives the stored permissions, if any, to a file that is about to become the database `main`.
pub(super) fn restrict(file: &File, meta: &Path, main: &Path) -> io::Result<()> {
    stored(meta)?.map_or(Ok(()), |permissions| apply(file, permissions, main))
}

/// Returns the owner and the mode that a database gets in a directory of this node.
fn wanted(permissions: Permissions, dir: &Metadata) -> ((u32, u32), u32) {
    // A daemon that is not root must still be able to write the file.
    let mode = (permissions.mode & 0o777) | 0o600;
    match permissions.is_private() || permissions.directory.is_some() {
        true => (permissions.owner_in(ids(dir)), mode),
        // The primary has not named the owner.
        false => (ids(dir), inherited(dir).1 | mode),
    }
}

fn apply(file: &File, permissions: Permissions, main: &Path) -> io::Result<()> {
    let (owner, mode) = wanted(permissions, &directory_of(main)?);
    give(file, owner, mode)?;
    let actual = file.metadata()?.uid();
    if actual != owner.0 && permissions.is_private() {
        tracing::warn!(
            path = %main.display(), wanted = owner.0, actual,
            "cannot give a private database to its user, whose programs cannot open it here: \
             run litefs as root or as that user"
        );
    }
    Ok(())
}

impl DbFiles {
    /// Returns the permissions for a copy of the database; `None` if the file is gone. The mode
    /// denies what a directory above the file denies, because a copy lies elsewhere.
    #[must_use]
    pub fn permissions(&self, published: Published) -> Option<Permissions> {
        let all = self.permissions_to_send(published);
        let mut permissions = *all.last()?;
        for dir in all.iter().filter_map(|it| it.directory) {
            if dir.depth > 0 && dir.mode & libc::S_IXOTH == 0 {
                permissions.mode &= !libc::S_IRWXO;
            }
        }
        let is_users_alone = |it: &Permissions| {
            it.directory_owner.0 == it.owner.0
                && (it.directory).is_some_and(|dir| dir.depth > 0 && dir.mode & 0o011 == 0)
        };
        if all.iter().any(is_users_alone) {
            permissions.mode &= libc::S_IRWXU;
        }
        Some(permissions)
    }

    /// Returns the permissions to send to other nodes, once with each directory from the mount
    /// down to the file. The list is empty if the file is gone.
    #[must_use]
    pub fn permissions_to_send(&self, published: Published) -> Vec<Permissions> {
        if published.page_count == 0 && published.hidden.is_some() {
            // The first commit is only in the log so far.
            let stored = stored(&self.paths.meta).ok();
            return Vec::from_iter(stored.map(|it| it.unwrap_or(Permissions::with_mode(0o644))));
        }
        read_permissions(self).unwrap_or_default()
    }

    /// Adopts one entry of the primary's [list](Self::permissions_to_send). `has_file` is whether
    /// the database has any pages on this node.
    ///
    /// # Errors
    /// They cannot be stored. A file that cannot be changed is only logged: it must not stop
    /// replication.
    pub fn set_permissions(&self, permissions: Permissions, has_file: bool) -> Result<(), DbError> {
        let report = |path: &Path, error: &dyn std::error::Error| {
            tracing::error!(
                path = %path.display(), error = litefs_base::chain(error),
                "cannot give it the primary's mode and owner: run chmod and chown on this node"
            );
        };
        if let Some(directory) = permissions.directory {
            let names = self.paths.relative.iter();
            let dir = PathBuf::from_iter(names.take(directory.depth as usize));
            if dir == self.paths.relative {
                return Ok(()); // no primary sends this depth
            }
            if let Err(error) = follow_directory(self, &dir, directory, permissions.directory_owner)
            {
                report(&dir, &error);
            }
            if Some(&*dir) != self.paths.relative.parent() {
                return Ok(());
            }
        }
        let io = || DbError::io("store permissions in", &self.paths.meta);
        let before = stored(&self.paths.meta).map_err(io())?;
        if has_file && stays_as_it_is(self, permissions, before) {
            return Ok(());
        }
        store_permissions(self, permissions, before, has_file).map_err(io())?;
        if has_file
            && self.refuse_special_files().is_ok()
            && let Err(error) = apply_permissions(self, permissions)
        {
            report(&self.paths.relative, &error);
        }
        Ok(())
    }

    /// Returns when the primary last sent permissions that had to be stored, in ms since 1970.
    #[must_use]
    pub fn announced_ms(&self) -> Option<i64> {
        let file = self.marker_path(Marker::Permissions).metadata().ok()?;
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
}

fn read_permissions(files: &DbFiles) -> Option<Vec<Permissions>> {
    let file = files.paths.main.symlink_metadata().ok();
    let file = file.filter(Metadata::is_file)?;
    let (mut path, mut all) = (files.node.dirs.files.clone(), Vec::<Permissions>::new());
    for (depth, name) in (0..).zip(&files.paths.relative) {
        let dir = path.metadata().ok()?;
        let above = all.last().map(|it| it.directory_owner);
        all.push(Permissions {
            mode: file.mode() & 0o777,
            owner: ids(&file),
            directory_owner: ids(&dir),
            directory: Some(Directory {
                depth,
                mode: dir.mode() & 0o7777,
                has_parents_owner: above == Some(ids(&dir)),
            }),
        });
        path.push(name);
    }
    Some(all)
}

/// Creates a directory if need be, and gives it the primary's mode and owner. The mount itself
/// is each node's own, and a replicated directory follows the table of the files.
fn follow_directory(
    files: &DbFiles,
    relative: &Path,
    theirs: Directory,
    owner: (u32, u32),
) -> Result<(), DbError> {
    let dir = files.node.dirs.files.join(relative);
    if theirs.depth == 0 || files.node.is_among_files(relative) && dir.is_dir() {
        return Ok(());
    }
    // A former replica of 0.6.0 has mode 777 in place of a private directory's.
    let is_private = |here: Metadata| here.mode() & libc::S_IXOTH == 0;
    if theirs.mode == 0o777 && dir.metadata().is_ok_and(is_private) {
        return Ok(());
    }
    files.refuse_special_files()?;
    files.make_dirs(&dir)?;
    let follow = || {
        // One user may have different ids on different machines (`Permissions::owner_in`).
        let above = ids(&directory_of(&dir)?);
        let is_mapped = theirs.has_parents_owner && above.0 != 0;
        let flags = libc::O_DIRECTORY | libc::O_NOFOLLOW;
        let opened = File::options().read(true).custom_flags(flags).open(&dir)?;
        // A daemon that is not root must still be able to write there.
        give(
            &opened,
            if is_mapped { above } else { owner },
            theirs.mode | 0o700,
        )
    };
    follow().map_err(DbError::io("change the owner of", &dir))?;
    files.node.invalidate(|inv| inv.attributes(relative));
    Ok(())
}

/// Returns whether the file keeps its permissions. It does if a program or an operator has made
/// it private on this node alone, or if the primary has named no owner.
fn stays_as_it_is(files: &DbFiles, now: Permissions, before: Option<Permissions>) -> bool {
    let is_private = |file: Metadata| file.mode() & libc::S_IROTH == 0;
    !now.is_private()
        && !before.is_some_and(Permissions::is_private)
        && (now.directory.is_none() || files.paths.main.metadata().is_ok_and(is_private))
}

fn store_permissions(
    files: &DbFiles,
    now: Permissions,
    before: Option<Permissions>,
    has_file: bool,
) -> io::Result<()> {
    let is_inherited = |dir: Metadata| wanted(now, &dir) == inherited(&dir);
    let is_needed = match before {
        // Without a file they are written again, for `announced_ms`.
        Some(before) => before != now || !has_file,
        None if now.is_private() => true,
        None => !has_file && !directory_of(&files.paths.main).is_ok_and(is_inherited),
    };
    if !is_needed {
        return Ok(());
    }
    let (disk, path) = (&files.node.disk, files.begin_marker(Marker::Permissions));
    let tmp = path.with_extension("tmp");
    disk.write_synced(steps::PERMISSIONS, &tmp, &serde_json::to_vec(&now)?)?;
    disk.rename(steps::PERMISSIONS, &tmp, &path)
}

fn apply_permissions(files: &DbFiles, permissions: Permissions) -> io::Result<()> {
    let (main, dir) = (
        files.paths.main.metadata()?,
        directory_of(&files.paths.main)?,
    );
    if (ids(&main), main.mode() & 0o777) == wanted(permissions, &dir) {
        return Ok(());
    }
    for suffix in ["-wal", "-shm", "-journal", ""] {
        let file = match open_regular(&with_suffix(&files.paths.main, suffix)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            file => file?,
        };
        // A companion with a second name may be another user's file.
        if suffix.is_empty() || file.metadata()?.nlink() == 1 {
            apply(&file, permissions, &files.paths.main)?;
        }
        let relative = with_suffix(&files.paths.relative, suffix);
        files.node.invalidate(|inv| inv.attributes(&relative));
    }
    Ok(())
}
