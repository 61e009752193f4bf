//! Sets the owner of the files that litefs creates.
//!
//! Programs that are not root must be able to write these files once their node is the primary.

use std::fs::{DirBuilder, File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, fchown};
use std::path::Path;

/// Creates the directory that the mount shows. With `is_shared` every user may create files there,
/// and `mount::rules` protects those of other users. A directory that exists keeps the mode that
/// its operator chose.
pub fn create_root(files: &Path, is_shared: bool) -> io::Result<()> {
    let is_new = !files.exists();
    std::fs::create_dir_all(files)?;
    if is_new && is_shared {
        std::fs::set_permissions(files, Permissions::from_mode(0o777))?;
    }
    Ok(())
}

/// Creates a directory that only the node's user may enter. One that exists keeps its mode.
pub fn create_private(dir: &Path) -> io::Result<()> {
    std::fs::create_dir_all(dir.parent().unwrap_or(dir))?;
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

/// Says whether every user can reach and write the directory that the mount shows.
pub fn can_bypass_mount(files: &Path) -> bool {
    let allows = |dir: &Path, right| dir.metadata().is_ok_and(|dir| dir.mode() & right != 0);
    allows(files, libc::S_IWOTH) && files.ancestors().all(|dir| allows(dir, libc::S_IXOTH))
}

/// Gives a database's companion, open in the mount, the database's owner and mode, as SQLite does.
pub(crate) fn as_database(companion: &File, main: &Path) -> io::Result<()> {
    let main = main.metadata()?;
    give(companion, ids(&main), main.mode() & 0o777)
}

/// Gives a new database, built in the directory of its log, the owner and mode of the file that it
/// replaces. The first file gets the primary's, or else those of its directory.
pub(crate) fn as_in_its_place(made: &Path, main: &Path) -> io::Result<()> {
    let (file, replaced) = (File::open(made)?, main.metadata());
    match &replaced {
        Ok(replaced) => give(&file, ids(replaced), replaced.mode() & 0o777)?,
        Err(_) => as_directory(&file, main.parent().unwrap_or(main))?,
    }
    match replaced {
        Ok(replaced) if replaced.len() > 0 => Ok(()),
        _ => super::permissions::restrict(&file, made.parent().unwrap_or(made), main),
    }
}

/// Returns the owner of a directory, and its rights to read and write.
pub(super) fn inherited(dir: &Metadata) -> ((u32, u32), u32) {
    (ids(dir), dir.mode() & 0o666)
}

/// Gives a database of an unknown user the owner and the rights of its directory. LiteFS records no
/// owner, and releases up to 0.6.0 only that of a private database.
pub fn as_directory(made: &File, dir: &Path) -> io::Result<()> {
    let (owner, mode) = inherited(&dir.metadata()?);
    give(made, owner, mode)
}

/// Returns the mode and the owner for a database that a command creates in `dir`, which may be
/// missing. They are the directory's, but other users may never write.
pub fn for_new_database(dir: &Path) -> io::Result<(u32, (u32, u32))> {
    let nearest = dir.ancestors().find(|it| it.is_dir()).unwrap_or(dir);
    let (owner, mode) = inherited(&nearest.metadata()?);
    Ok((
        mode & if mode & libc::S_IWOTH == 0 {
            0o666
        } else {
            0o644
        },
        owner,
    ))
}

/// Gives a copy of a database the mode and owner of its original, if they are known.
pub fn as_copy(made: &File, dir: &Path, original: Option<(u32, (u32, u32))>) -> io::Result<()> {
    match original {
        Some((mode, owner)) => give(made, owner, mode & 0o777),
        None => as_directory(made, dir),
    }
}

/// Creates a directory and its parents for a database. Each gets the owner and mode of the one that
/// it is in. Where all users may write, it goes to the database's owner instead, if that is known.
pub fn create_dirs(dir: &Path, owner: Option<(u32, u32)>) -> io::Result<()> {
    let Some(parent) = dir.parent().filter(|_| !dir.is_dir()) else {
        return Ok(());
    };
    create_dirs(parent, owner)?;
    match std::fs::create_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && dir.is_dir() => return Ok(()),
        made => made?,
    }
    match (owner, parent.metadata()?.mode() & libc::S_IWOTH != 0) {
        (Some(owner), true) => give(&File::open(dir)?, owner, 0o755)?,
        _ => as_parent(dir)?,
    }
    File::open(parent)?.sync_all()
}

/// Gives a new directory the owner and mode of the one that it is in.
pub(crate) fn as_parent(dir: &Path) -> io::Result<()> {
    let parent = dir.parent().unwrap_or(dir).metadata()?;
    give(&File::open(dir)?, ids(&parent), parent.mode() & 0o7777)
}

/// Returns the user id and the group id of a file.
pub(super) fn ids(file: &Metadata) -> (u32, u32) {
    (file.uid(), file.gid())
}

pub(super) fn give(made: &File, (uid, gid): (u32, u32), mode: u32) -> io::Result<()> {
    let has = made.metadata()?;
    if ids(&has) != (uid, gid) {
        match fchown(made, Some(uid), Some(gid)) {
            // litefs is not root, or its user namespace lacks the id. The file stays its own.
            Err(e)
                if matches!(
                    e.raw_os_error(),
                    Some(libc::EPERM | libc::EACCES | libc::EINVAL)
                ) => {}
            done => done?,
        }
    }
    if has.mode() & 0o7777 != mode {
        made.set_permissions(Permissions::from_mode(mode))?;
    }
    Ok(())
}
