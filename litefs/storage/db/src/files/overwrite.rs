//! The only way to open a database file in order to overwrite it.
//!
//! INV-FILE-1: bytes that were not captured are overwritten only after a copy of them is durable.
//!
//! A file counts as replaced by a program unless it starts with a SQLite header, the captured page,
//! or zeros. Such a file is copied to `quarantine` first. Recovery and each change of the role
//! check whether the pages of a database differ from the log.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use litefs_ltx::{PageSize, Pgno};
use litefs_sqlite_format::header::{DB_HEADER_LEN, DbHeader};

use crate::log::Log;
use crate::{Content, DbError, DbFiles, Marker, steps};
use litefs_base::disk::{Disk, Step};
use litefs_base::files::{read_full, with_suffix};

/// The backing file of a database, open for writing. Programs see the changes when it is dropped.
#[derive(Debug)]
pub(crate) struct Overwrite<'a> {
    file: File,
    files: &'a DbFiles,
}

impl std::ops::Deref for Overwrite<'_> {
    type Target = File;

    fn deref(&self) -> &File {
        &self.file
    }
}

impl Overwrite<'_> {
    /// Writes one page.
    pub(crate) fn write_page(
        &self,
        step: Step,
        size: PageSize,
        pgno: Pgno,
        page: &[u8],
    ) -> Result<(), DbError> {
        self.write(|disk| disk.write_all_at(step, &self.file, page, size.offset(pgno)))
    }

    /// Truncates the file, or extends it with zeros.
    pub(crate) fn resize(&self, step: Step, len: u64) -> Result<(), DbError> {
        self.write(|disk| disk.set_len(step, &self.file, len))
    }

    /// Makes the bytes and the length durable.
    pub(crate) fn sync(&self, step: Step) -> Result<(), DbError> {
        self.write(|disk| disk.sync_data(step, &self.file))
    }

    fn write(&self, call: impl FnOnce(&dyn Disk) -> io::Result<()>) -> Result<(), DbError> {
        call(&*self.files.node.disk).map_err(DbError::io("write", &self.files.paths.main))
    }
}

impl Drop for Overwrite<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.files.node.show(&self.files.paths.relative) {
            tracing::error!(
                db = %self.files.name, %error,
                "the kernel has not learned the new length of the database: programs that have it \
                 open get I/O errors, and must open it again"
            );
            self.files.end_connections();
        }
    }
}

impl DbFiles {
    /// Opens or creates the database file in order to overwrite it. Copies an uncaptured file
    /// first.
    pub(crate) fn open_to_overwrite(&self, inner: &Content) -> Result<Overwrite<'_>, DbError> {
        let file = self.open_main()?;
        self.restrict_if_empty(&file)?;
        if !may_be_database(&file)
            && !self.has_zeroed_first_page(inner, &file)
            && !self.has_captured_first_page(inner, &file)
        {
            self.keep_copy_of_files()?;
        }
        Ok(file)
    }

    /// Returns whether the file is as an unfinished snapshot leaves it, also with small pages.
    fn has_zeroed_first_page(&self, inner: &Content, file: &File) -> bool {
        let mut head = [1; DB_HEADER_LEN];
        (inner.trouble.is_some() || self.is_marked(Marker::Installing))
            && read_full(file, &mut head, 0).is_ok()
            && head == [0; DB_HEADER_LEN]
    }

    /// Opens the database file for a rollback, which SQLite does whatever the file holds. Copies a
    /// file that replaced a replicated database first.
    pub(super) fn open_to_roll_back(&self, log: &Log) -> Result<Overwrite<'_>, DbError> {
        let file = self.open_main()?;
        let is_replicated = log.end().is_some_and(|end| end.commit > 0);
        if is_replicated && !may_be_database(&file) {
            self.keep_copy_of_files()?;
        }
        Ok(file)
    }

    /// Opens the file without a copy. Only for pages whose old bytes the caller has kept.
    pub(crate) fn open_main(&self) -> Result<Overwrite<'_>, DbError> {
        self.write_back()?;
        let mut how = OpenOptions::new();
        how.read(true).write(true).create(true).truncate(false);
        how.custom_flags(libc::O_NOFOLLOW);
        let file = (how.open(&self.paths.main)).map_err(DbError::io("write", &self.paths.main))?;
        Ok(Overwrite { file, files: self })
    }

    /// Copies the database file and its WAL and journal to `quarantine`, durably.
    pub(crate) fn keep_copy_of_files(&self) -> Result<(), DbError> {
        self.write_back()?;
        let p = &self.paths;
        let stamp = litefs_base::clock::wall_ms();
        for (path, suffix) in [(&p.main, ""), (&p.journal, "-journal"), (&p.wal, "-wal")] {
            if !fs::symlink_metadata(path).is_ok_and(|m| m.is_file() && m.len() > 0) {
                continue;
            }
            let kept = self.in_quarantine(&format!("local-file-{stamp}{suffix}"))?;
            self.copy(path, &kept)
                .map_err(DbError::io("keep a copy of", path))?;
            tracing::error!(
                db = %self.name, file = %path.display(), kept = %kept.display(),
                "the file has bytes that were never replicated, and is about to be overwritten: a \
                 copy of it is kept; remove the copy once you do not need it"
            );
        }
        Ok(())
    }

    /// Moves the database file and its companions to `quarantine`. A program that has one open
    /// keeps using it there.
    pub(crate) fn move_files_aside(&self) -> Result<(), DbError> {
        self.move_files_aside_with(|name| self.node.invalidate_name(&name))
    }

    /// Like [`move_files_aside`](Self::move_files_aside). The caller invalidates each `moved` name.
    pub(crate) fn move_files_aside_with(
        &self,
        mut moved: impl FnMut(PathBuf),
    ) -> Result<(), DbError> {
        let p = &self.paths;
        let names = [
            (&p.main, ""),
            (&p.journal, "-journal"),
            (&p.wal, "-wal"),
            (&p.shm, "-shm"),
        ];
        // All files get the same stamp, because SQLite finds a WAL by its database's name.
        let stamp = litefs_base::clock::wall_ms();
        for (path, suffix) in names {
            if fs::symlink_metadata(path).is_err() {
                continue;
            }
            // The table of files has a placed one, until the database has replaced it.
            let is_placed =
                || (self.node.placed_files()).is_some_and(|it| it.has_placed(&p.relative));
            if suffix.is_empty() && (self.is_empty_file() || is_placed()) {
                continue;
            }
            let kept = self.in_quarantine(&format!("local-file-{stamp}{suffix}"))?;
            let relative = with_suffix(&p.relative, suffix);
            self.node.invalidate(|inv| inv.forget_file(&relative));
            self.node
                .disk
                .rename(steps::APPLY_KEEP_ASIDE, path, &kept)
                .map_err(DbError::io("rename", path))?;
            moved(relative);
            tracing::error!(
                db = %self.name, file = %path.display(), kept = %kept.display(),
                "a local file had the name of a replicated database or of a companion of it, and was moved away"
            );
        }
        Ok(())
    }

    /// Returns a new name in `quarantine` for a file of this kind.
    pub(crate) fn aside(&self, kind: &str) -> Result<PathBuf, DbError> {
        self.in_quarantine(&format!("{kind}-{}", litefs_base::clock::wall_ms()))
    }

    fn in_quarantine(&self, name: &str) -> Result<PathBuf, DbError> {
        let dir = self.paths.meta.join("quarantine");
        self.node
            .disk
            .create_dir_all(steps::FILES_QUARANTINE, &dir)
            .map_err(DbError::io("create directory", &dir))?;
        Ok(dir.join(name))
    }

    fn copy(&self, from: &Path, to: &Path) -> io::Result<()> {
        let (disk, step) = (&self.node.disk, steps::FILES_QUARANTINE);
        disk.change(step, &mut || fs::copy(from, to).map(drop))?;
        disk.sync_all(step, &File::open(to)?)?;
        disk.sync_dir(step, to.parent().unwrap_or(to))
    }

    /// Returns whether the first page in the file is the one that was captured last.
    pub(crate) fn has_captured_first_page(&self, inner: &Content, file: &File) -> bool {
        let Some(page_size) = inner.page_size else {
            return false;
        };
        let mut page = vec![0; page_size.len()];
        litefs_base::files::read_full(file, &mut page, 0).is_ok_and(|n| n == page.len())
            && inner.checksums.get(Pgno::ONE) == Some(litefs_ltx::page_checksum(Pgno::ONE, &page))
    }
}

/// Returns whether a file begins with zeros, as it does while litefs replaces its contents.
pub(crate) fn is_blank(path: &Path) -> bool {
    let mut head = [0; DB_HEADER_LEN];
    let read = File::open(path).and_then(|file| read_full(&file, &mut head, 0));
    read.is_ok() && head == [0; DB_HEADER_LEN]
}

/// Like [`may_be_database`]. A missing file counts too.
pub(crate) fn may_be_database_at(path: &Path) -> bool {
    File::open(path).map_or(true, |file| may_be_database(&file))
}

/// Returns whether a file is empty, is a database, or begins with zeros. A power cut can leave
/// zeros in place of the first page.
fn may_be_database(file: &File) -> bool {
    let mut block = [0; 4096];
    match read_full(file, &mut block, 0) {
        Ok(n) => block == [0; 4096] || DbHeader::parse(&block[..n]).is_some(),
        Err(_) => false,
    }
}

#[cfg(test)]
#[path = "overwrite_tests.rs"]
mod tests;
