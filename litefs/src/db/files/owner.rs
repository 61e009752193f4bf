//! Sets the owner of the files that litefs creates.
//!
//! Programs that are not root must be able to write these files once their node is the primary.

use std::fs::{DirBuilder, File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, fchown};
use std::path::Path;

/// Creates the directory that the mount shows. With `is_shared` every user may write there, as in
/// LiteFS. A directory that exists keeps the mode that its operator chose.
pub(crate) fn create_root(files: &Path, is_shared: bool) -> io::Result<()> {
    let is_new = !files.exists();
    std::fs::create_dir_all(files)?;
    if is_new && is_shared {
        std::fs::set_permissions(files, Permissions::from_mode(0o777))?;
    }
    Ok(())
}

/// Creates a directory that only the node's user may enter. One that exists keeps its mode.
pub(crate) fn create_private(dir: &Path) -> io::Result<()> {
    std::fs::create_dir_all(dir.parent().unwrap_or(dir))?;
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

/// Says whether every user can reach and write the directory that the mount shows.
pub(crate) fn can_bypass_mount(files: &Path) -> bool {
    let allows = |dir: &Path, right| dir.metadata().is_ok_and(|dir| dir.mode() & right != 0);
    allows(files, libc::S_IWOTH) && files.ancestors().all(|dir| allows(dir, libc::S_IXOTH))
}

/// Gives a database's companion, open in the mount, the database's owner and mode, as SQLite does.
pub(in crate::db) fn as_database(companion: &File, main: &Path) -> io::Result<()> {
    let main = main.metadata()?;
    give(companion, &main, main.mode() & 0o777)
}

/// Gives a new database the owner and mode of the file whose place it takes, else those of its
/// directory.
pub(in crate::db) fn as_in_its_place(made: &Path, main: &Path) -> io::Result<()> {
    let made = File::open(made)?;
    match main.metadata() {
        Ok(replaced) => give(&made, &replaced, replaced.mode() & 0o777),
        Err(_) => as_directory(&made, main.parent().unwrap_or(main)),
    }
}

/// Gives a new file the owner of its directory, and the directory's rights to read and write.
pub(crate) fn as_directory(made: &File, dir: &Path) -> io::Result<()> {
    let dir = dir.metadata()?;
    give(made, &dir, dir.mode() & 0o666)
}

/// Gives a new directory the owner and mode of the one that it is in.
pub(in crate::db) fn as_parent(dir: &Path) -> io::Result<()> {
    let parent = dir.parent().unwrap_or(dir).metadata()?;
    give(&File::open(dir)?, &parent, parent.mode() & 0o7777)
}

fn give(made: &File, like: &Metadata, mode: u32) -> io::Result<()> {
    let has = made.metadata()?;
    if (has.uid(), has.gid()) != (like.uid(), like.gid()) {
        match fchown(made, Some(like.uid()), Some(like.gid())) {
            // All files here are of the user that litefs runs as, then.
            Err(e) if e.kind() == io::ErrorKind::PermissionDenied => {}
            done => done?,
        }
    }
    if has.mode() & 0o7777 != mode {
        made.set_permissions(Permissions::from_mode(mode))?;
    }
    Ok(())
}
