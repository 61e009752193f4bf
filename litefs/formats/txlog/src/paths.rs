//! The names of a log's files, also in quarantine.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use litefs_ltx::Txid;

use super::segment::Segment;
use super::state::Sealed;
use super::{Error, steps};
use litefs_disk::Disk;

/// Where the files are.
#[derive(Debug, Clone)]
pub(super) struct Paths {
    pub(super) root: PathBuf,
    pub(super) segments: PathBuf,
    pub(super) sealed: PathBuf,
    pub(super) quarantine: PathBuf,
}

impl Paths {
    pub(super) fn new(root: &Path) -> Paths {
        Paths {
            root: root.to_owned(),
            segments: root.join("log"),
            sealed: root.join("ltx"),
            quarantine: root.join("quarantine"),
        }
    }

    pub(super) fn segment(&self, first: Txid) -> PathBuf {
        self.segments.join(Segment::name(first))
    }

    pub(super) fn sealed(&self, file: &Sealed) -> PathBuf {
        self.sealed.join(file.name())
    }

    /// The copy that takes the place of a last segment whose sync failed.
    pub(super) fn rewrite(&self) -> PathBuf {
        self.segments.join("rewrite.tmp")
    }

    /// The first segment of a log that is about to restart; with it the restart is decided.
    pub(super) fn restart(&self) -> PathBuf {
        self.segments.join("restart.tmp")
    }
}

/// Moves a file out of the way under a name that is free, and returns that.
pub(super) fn quarantine(disk: &dyn Disk, paths: &Paths, path: &Path) -> Result<PathBuf, Error> {
    let name = path.file_name().unwrap_or_default().to_owned();
    let to = quarantine_path(disk, paths, &name)?;
    disk.rename(steps::QUARANTINE, path, &to)
        .map_err(|e| Error::io(steps::QUARANTINE, path, e))?;
    Ok(to)
}

pub(super) fn quarantine_path(
    disk: &dyn Disk,
    paths: &Paths,
    name: &OsString,
) -> Result<PathBuf, Error> {
    let dir = &paths.quarantine;
    disk.create_dir_all(steps::OPEN_MKDIR, dir)
        .and_then(|()| disk.sync_dir(steps::OPEN_SYNC, &paths.root))
        .map_err(|e| Error::io(steps::OPEN_MKDIR, dir, e))?;
    let taken = disk
        .list_dir(steps::OPEN_LIST, dir)
        .map_err(|e| Error::io(steps::OPEN_LIST, dir, e))?;
    let mut free = name.clone();
    let mut n = 1;
    while taken.contains(&free) {
        free = name.clone();
        free.push(format!(".{n}"));
        n += 1;
    }
    Ok(dir.join(free))
}
