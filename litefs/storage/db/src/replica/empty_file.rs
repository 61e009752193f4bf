//! A database without pages. SQLite creates an empty file when it opens one, and the first
//! transaction fills it.
//!
//! INV-ROLE-4: on a replica whose programs may come to write, litefs holds RESERVED on such a file.
//! It also holds PENDING, until it knows that the primary has no pages either (`emptiness`).
//!
//! Under PENDING every statement waits, and gets SQLITE_BUSY after the busy timeout. Programs that
//! start on all nodes at once need that wait: `PRAGMA journal_mode` and `CREATE TABLE IF NOT
//! EXISTS` then find what the primary's program has made. Under RESERVED alone, programs read an
//! empty schema, and only writes fail.
//!
//! The pages arrive in the same file that programs have open.

use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::time::Instant;

use litefs_sqlite_format::locks::{OfdLocks, db};

use super::file_writer::ReplicaFile;
use super::old_file::{OldFile, stop_checkpoints};
use super::pages::Pages;
use super::pages::write_file;
use super::readers::{Readers, Serving};
use super::wal_writer::ReplicaWal;
use crate::files::locks::{keep_readers_out, lock_index, seize};
use crate::log::Log;
use crate::{Busy, DbError, DbFiles, ReadOnly, Replica};

impl Replica<'_> {
    /// Lets a program open the empty file, or the database if it has arrived meanwhile.
    ///
    /// Uses the mount: call it from a thread that serves none of its requests.
    ///
    /// # Errors
    /// The disk fails, or a program holds a lock.
    pub fn open_empty(&self) -> Result<(), DbError> {
        let is_held = || self.status.is_writable() || self.serving() == Serving::EmptyFile;
        let reserved = match is_held() {
            true => None,
            false => self.files.reserve(Instant::now())?,
        };
        {
            let mut locked = self.state.lock();
            if locked.content().page_count == 0 {
                if let (Some((file, true)), false) = (reserved, is_held())
                    && let Some(inner) = locked.role()
                {
                    self.set_readers(inner, Readers::EmptyFile(file));
                }
                if (self.node.hooks.emptiness).is_confirmed(self.name, Instant::now())
                    && let Some(inner) = locked.role()
                {
                    inner.readers.admit_to_empty(self.log);
                }
                self.reader_state.handles.lock().count += 1;
                return Ok(());
            }
        }
        self.open_for_readers()
    }

    /// Writes a new database into the empty file that programs have open. Returns `false` if
    /// another file has its place. Those programs then keep the old one, and can never write it.
    pub(super) fn fill_reserved(
        &self,
        inner: &mut ReadOnly,
        pages: &dyn Pages,
    ) -> Result<bool, DbError> {
        let main = match self.set_readers(inner, Readers::None) {
            Readers::EmptyFile(main) => main,
            // A node that never writes holds no locks for its programs, nor does a read-only open.
            _ if self.files.handle_count("") > 0 => match self.files.reserve(Instant::now())? {
                Some((main, true)) => main,
                _ => return Ok(false),
            },
            _ => return Ok(false),
        };
        self.node.keep_placer_out();
        let io = || DbError::io("write", &self.paths.main);
        // Compare the mount's inode numbers, not those of the backing files.
        let inode = |m: std::fs::Metadata| m.ino();
        let here = (self.node).in_mount(|| std::fs::symlink_metadata(&self.paths.mounted));
        let is_here = here.is_ok_and(|here| main.metadata().map(inode).ok() == Some(here.ino()));
        let locks = OfdLocks::new(main.as_fd());
        // A reader holds PENDING for a moment while it takes SHARED (`unixLock` in os_unix.c).
        let is_pending = seize(&locks, db::PENDING, Instant::now()).map_err(io())?;
        if !is_here || !self.files.is_empty_file() {
            self.reader_state.handles.lock().left_behind.push(main);
            return Ok(false);
        }
        let is_unread = is_pending && keep_readers_out(&locks).map_err(io())?;
        if !is_unread && self.locks_readers_out() {
            self.set_readers(inner, Readers::EmptyFile(main));
            return Err(self.files.busy(Busy::Lock("SHARED")));
        }
        self.keep_aside_strangers()?;
        let file = self.files.open_to_overwrite(inner)?;
        let write = || {
            write_file(&*self.node.disk, &file, pages)
                .and_then(|()| self.node.show(&self.paths.relative))
                .map_err(io())
        };
        if !is_unread {
            let (wal, old_file) = fill_beside_readers(self.files, main, pages, write)?;
            *self.reader_state.old_file.lock() = Some(old_file);
            self.set_readers(inner, Readers::Wal(Box::new(wal)));
            return Ok(true);
        }
        write()?;
        drop(file);
        if self.begins_without_wal() {
            self.set_readers(inner, Readers::of_file(self.files, main)?);
            return Ok(true);
        }
        let shm = self.files.open_companion("-shm")?;
        self.files.open_companion("-wal")?;
        if !lock_index(&shm).map_err(DbError::io("lock", &self.paths.shm))? {
            return Err(self.files.busy(Busy::Lock("WRITE")));
        }
        let wal =
            ReplicaWal::begin_empty(self.files, main, shm, pages.page_size(), pages.page_count())?;
        self.set_readers(inner, Readers::Wal(Box::new(wal)));
        Ok(true)
    }
}

impl Readers {
    /// Lets programs read an empty file, unless the log has pages that the file lacks.
    pub(crate) fn admit_to_empty(&self, log: &Log) {
        if let Readers::EmptyFile(main) = self
            && log.end().is_none_or(|end| end.commit == 0)
        {
            // An unlock of an open file does not fail.
            let _ = OfdLocks::new(main.as_fd()).unlock(db::PENDING);
        }
    }
}

/// Fills the file by `write` while a read transaction lasts.
///
/// That transaction has found the length zero, and reads no page beyond it (`getPageNormal` in
/// pager.c). [`OldFile`] keeps it from writing, also after a change of the role. New transactions
/// wait at the barrier, and then find a WAL.
fn fill_beside_readers(
    files: &DbFiles,
    main: File,
    pages: &dyn Pages,
    write: impl FnOnce() -> Result<(), DbError>,
) -> Result<(ReplicaWal, OldFile), DbError> {
    let file = ReplicaFile::new(files, main)?;
    let (page_size, page_count) = (pages.page_size(), pages.page_count());
    let mut wal = ReplicaWal::prepare(files, file.locked.clone(), page_size, page_count)?;
    let index = stop_checkpoints(files)?;
    let barrier = (file.barrier()).ok_or_else(|| files.busy(Busy::Lock("SHARED")))?;
    barrier.closed(|| write().and_then(|()| wal.show(&files.paths)))?;
    wal.seal_own_writes();
    let old_file = OldFile::new(files, wal.locked(), Some(index));
    Ok((wal, old_file))
}
