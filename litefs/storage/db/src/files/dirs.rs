//! Directories that litefs creates for replicated databases. Each is removed with its last
//! database.
//!
//! An extended attribute distinguishes them from directories that programs created, which stay. On
//! a file system without extended attributes, all directories stay.

use std::ffi::CStr;
use std::io;
use std::path::Path;

use rustix::fs::XattrFlags;

use crate::{DbError, DbFiles, steps};

const MADE: &CStr = c"user.litefs.made";

fn is_made(dir: &Path) -> bool {
    rustix::fs::lgetxattr(dir, MADE, &mut [0u8; 1]).is_ok()
}

/// Keeps a directory from being removed with its last database.
pub fn keep(dir: &Path) {
    // Most have no mark.
    let _ = rustix::fs::lremovexattr(dir, MADE);
}

impl DbFiles {
    /// Fails if the database file, a parent directory, or the WAL, wal-index or journal is a
    /// symlink, pipe or device. Programs can create such files at these paths while the database is
    /// dropped.
    pub(crate) fn refuse_special_files(&self) -> Result<(), DbError> {
        match super::paths::special_file_on(&self.node.dirs.files, &self.paths.relative) {
            Some(path) => Err(DbError::SpecialFile { path }),
            None => Ok(()),
        }
    }

    /// Makes directories, and tells the kernel of each new one.
    pub(crate) fn make_dirs(&self, dir: &Path) -> Result<(), DbError> {
        if dir.is_dir() {
            return Ok(());
        }
        if let Some(parent) = dir.parent() {
            self.make_dirs(parent)?;
        }
        match self
            .node
            .disk
            .change(steps::FILES_CREATE, &mut || std::fs::create_dir(dir))
        {
            Ok(()) => {
                super::owner::as_parent(dir).map_err(DbError::io("change the owner of", dir))?;
                if let Err(error) = rustix::fs::lsetxattr(dir, MADE, b"1", XattrFlags::empty()) {
                    tracing::debug!(dir = %dir.display(), %error, "the directory will stay when its databases are gone");
                }
            }
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
            Err(e) => return Err(DbError::io("create directory", dir)(e)),
        }
        if let Ok(relative) = dir.strip_prefix(&self.node.dirs.files) {
            self.node.invalidate(|inv| inv.name(relative));
        }
        Ok(())
    }

    /// Removes the empty directories that litefs created above a dropped database.
    pub(crate) fn remove_made_dirs(&self) {
        let above = self.paths.main.ancestors().skip(1);
        for dir in above.take_while(|dir| *dir != self.node.dirs.files && is_made(dir)) {
            let Ok(relative) = dir.strip_prefix(&self.node.dirs.files) else {
                return;
            };
            if !std::fs::read_dir(dir).is_ok_and(|mut all| all.next().is_none()) {
                return;
            }
            self.node.invalidate(|inv| inv.forget_file(relative));
            // A program may have put something there at this moment.
            if self
                .node
                .disk
                .change(steps::APPLY_REMOVE, &mut || std::fs::remove_dir(dir))
                .is_err()
            {
                return;
            }
            self.node.invalidate(|inv| inv.name(relative));
        }
    }
}
