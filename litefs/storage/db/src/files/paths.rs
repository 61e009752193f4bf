//! The paths of the files of one database.

use std::path::{Path, PathBuf};

use litefs_base::files::with_suffix;

/// The backing files of a database, and the directory of its metadata.
#[derive(Debug, Clone)]
pub struct DbPaths {
    /// Path within the mount.
    pub relative: PathBuf,
    /// The database file.
    pub main: PathBuf,
    /// Its write-ahead log.
    pub wal: PathBuf,
    /// Its wal-index.
    pub shm: PathBuf,
    /// Its rollback journal.
    pub journal: PathBuf,
    /// Log, checksums and quarantine.
    pub meta: PathBuf,
    /// Where the mount shows the database file.
    pub mounted: PathBuf,
}

impl DbPaths {
    /// Derives all paths.
    #[must_use]
    pub fn new(files: &Path, mount: &Path, meta: PathBuf, relative: &Path) -> DbPaths {
        let main = files.join(relative);
        DbPaths {
            relative: relative.to_owned(),
            wal: with_suffix(&main, "-wal"),
            shm: with_suffix(&main, "-shm"),
            journal: with_suffix(&main, "-journal"),
            mounted: mount.join(relative),
            main,
            meta,
        }
    }
}

/// Returns a link, pipe or device among a database's files or the directories above them.
///
/// Names come from other nodes and from clients. A link would lead the node's writes out of the
/// data directory, and opening a pipe would wait for its other end.
#[must_use]
pub fn special_file_on(files: &Path, relative: &Path) -> Option<PathBuf> {
    // From the top down, so that no link is followed.
    let way = relative.iter().scan(files.to_owned(), |path, part| {
        path.push(part);
        Some(path.clone())
    });
    let companions =
        ["-wal", "-shm", "-journal"].map(|end| with_suffix(&files.join(relative), end));
    way.chain(companions).find(|path| {
        path.symlink_metadata()
            .is_ok_and(|m| !m.is_file() && !m.is_dir())
    })
}
