//! The files of a database: their paths, owners and contents.
//!
//! | module | job |
//! |---|---|
//! | `paths`, `dirs`, `owner` | where the files are, and which user owns them |
//! | `permissions` | keeps a private database private on replicas |
//! | `inspect`, `stamp` | the state of the files, and whether they changed |
//! | `view` | reads pages as SQLite's readers see them |
//! | `cache` | keeps them in step with the kernel's cache |
//! | `overwrite` | keeps uncaptured bytes before litefs overwrites them |
//! | `fold` | copies a WAL into the database file |
//! | `rollback`, `super_journal` | undo a transaction; commit one over several databases |
//! | `locks` | takes SQLite's locks |
//! | `content` | what litefs knows about the pages in the files |
//! | `markers` | tell the next start what was under way |

mod cache;
pub(super) mod content;
pub mod dirs;
mod fold;
pub mod inspect;
pub(super) mod locks;
pub(super) mod markers;
pub(super) mod overwrite;
pub mod owner;
pub mod paths;
mod permissions;
pub(super) mod rollback;
pub(super) mod stamp;
pub mod super_journal;
pub mod view;

use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use crate::error::open_if_found;
use crate::{Busy, DbError, DbPaths, NodeContext, log, steps};
use litefs_base::disk::{OpenMode, Step};
use litefs_base::files::with_suffix;
use litefs_base::{DbName, parallel};

/// Works on the files of one database. It takes no lock of the database.
#[derive(Debug, Clone)]
pub struct DbFiles {
    pub(super) name: DbName,
    pub(super) paths: Arc<DbPaths>,
    pub(super) node: Arc<NodeContext>,
    pub(super) seen_markers: Arc<markers::SeenMarkers>,
}

impl DbFiles {
    /// Makes each transaction of a rollback mode fail that begins on the open database file. SQLite
    /// asks for the file's size first. The next open gets a new inode.
    pub(super) fn end_connections(&self) {
        self.node.invalidate(|inv| {
            if let Some(file) = inv.file(&self.paths.relative) {
                inv.cut_off(&file);
                file.replaced();
            }
        });
    }

    /// Makes the database file, its WAL and their names durable.
    pub(super) fn sync(&self) -> Result<(), DbError> {
        self.write_back()?;
        self.sync_each(&[&self.paths.main, &self.paths.wal, self.dir()])
    }

    /// Makes the bytes of the database file and of its WAL durable.
    pub(super) fn sync_contents(&self) -> Result<(), DbError> {
        self.write_back()?;
        self.sync_each(&[&self.paths.main, &self.paths.wal])
    }

    /// Makes the names in the database's directory durable.
    pub(super) fn sync_dir(&self) -> Result<(), DbError> {
        self.sync_each(&[self.dir()])
    }

    fn dir(&self) -> &Path {
        self.paths.main.parent().unwrap_or(&self.paths.main)
    }

    fn sync_each(&self, paths: &[&Path]) -> Result<(), DbError> {
        let mut files = Vec::new();
        for path in paths {
            files.extend(open_if_found(path, File::open)?.map(|file| (file, *path)));
        }
        parallel::try_each(&files, |(file, path)| {
            let synced = match *path == self.dir() {
                true => self.node.disk.sync_all(steps::FILES_SYNC, file),
                false => self.node.disk.sync_data(steps::FILES_SYNC, file),
            };
            synced.map_err(DbError::io("sync", path))
        })
    }

    /// Removes the file with this suffix, and makes the kernel forget its name.
    pub(super) fn remove(&self, step: Step, suffix: &str) -> Result<(), DbError> {
        let relative = with_suffix(&self.paths.relative, suffix);
        let path = with_suffix(&self.paths.main, suffix);
        self.node.invalidate(|inv| inv.forget_file(&relative));
        self.node
            .disk
            .remove_if_present(step, &path)
            .map_err(DbError::io("remove", &path))?;
        self.node.invalidate_name(&relative);
        Ok(())
    }

    /// Removes the wal-index and the WAL.
    pub(super) fn remove_wal(&self, step: Step) -> Result<(), DbError> {
        self.remove(step, "-shm")?;
        self.remove(step, "-wal")
    }

    /// Opens the database file through the mount, to take SQLite's locks on it.
    pub(super) fn open_for_locks(&self) -> Result<File, DbError> {
        let path = &self.paths.mounted;
        let open = || File::options().read(true).write(true).open(path);
        self.node.in_mount(open).map_err(DbError::io("open", path))
    }

    /// Opens or creates the WAL or wal-index through the mount, with the database's owner.
    pub(super) fn open_companion(&self, suffix: &str) -> Result<File, DbError> {
        let path = with_suffix(&self.paths.mounted, suffix);
        let open = || {
            let file = self
                .node
                .disk
                .open(steps::FILES_CREATE, &path, OpenMode::Create)
                .or_else(|error| match error.kind() {
                    // `fs.protected_regular` refuses `O_CREAT` in a sticky directory, also to root.
                    std::io::ErrorKind::PermissionDenied => {
                        let opened = File::options().read(true).write(true).open(&path);
                        opened.map_err(|_| error)
                    }
                    _ => Err(error),
                })?;
            owner::as_database(&file, &self.paths.main).map(|()| file)
        };
        self.node.in_mount(open).map_err(DbError::io("open", &path))
    }

    pub(super) fn busy(&self, why: Busy) -> DbError {
        let path = self.paths.main.clone();
        DbError::Locked { why, path }
    }

    pub(super) fn log_error(&self) -> impl Fn(log::Error) -> DbError {
        DbError::of_log(&self.name)
    }

    pub(super) fn ltx_error(&self) -> impl Fn(litefs_ltx::LtxError) -> DbError {
        |source| DbError::Ltx {
            db: self.name.to_string(),
            source,
        }
    }

    pub(super) fn not_forwardable(&self, why: &'static str) -> DbError {
        DbError::NotForwardable {
            why,
            path: self.paths.main.clone(),
        }
    }
}
