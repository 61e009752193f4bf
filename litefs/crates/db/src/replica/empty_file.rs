//! A database that does not exist yet. SQLite creates an empty file when it opens one, and the
//! first transaction fills it.
//!
//! INV-ROLE-4: on a node that is not the primary, litefs holds RESERVED and PENDING on such a file.
//!
//! Every statement then waits, and gets SQLITE_BUSY after the busy timeout. It proceeds once this
//! node is the primary, or once the database has arrived from the primary. The pages arrive in the
//! same file that programs have open.
//!
//! RESERVED alone would let programs read an empty schema. `PRAGMA journal_mode` and `CREATE TABLE
//! IF NOT EXISTS` would then not wait, or wait without success. Without a journal, the first write
//! would fail at once with SQLITE_CANTOPEN.

use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::time::Instant;

use sqlite_format::locks::OfdLocks;

use super::pages::Pages;
use super::pages::write_file;
use super::readers::{Readers, Serving};
use super::wal_writer::ReplicaWal;
use crate::files::locks::{keep_readers_out, lock_index};
use crate::{Busy, DbError, ReadOnly, Replica};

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
                self.reader_state.handles.lock().count += 1;
                return Ok(());
            }
        }
        self.open_for_readers()
    }

    /// Writes a new database into the empty file that programs have open. Returns `false` if it
    /// cannot. A program that still reads the empty file then keeps it, and can never write it.
    pub(super) fn fill_reserved(
        &self,
        inner: &mut ReadOnly,
        pages: &dyn Pages,
    ) -> Result<bool, DbError> {
        let Readers::EmptyFile(main) = self.set_readers(inner, Readers::None) else {
            return Ok(false);
        };
        self.node.keep_placer_out();
        let io = || DbError::io("write", &self.paths.main);
        // Compare the mount's inode numbers, not those of the backing files.
        let inode = |m: std::fs::Metadata| m.ino();
        let here = (self.node).in_mount(|| std::fs::symlink_metadata(&self.paths.mounted));
        let is_here = here.is_ok_and(|here| main.metadata().map(inode).ok() == Some(here.ino()));
        let is_ours = is_here
            && self.files.is_empty_file()
            && keep_readers_out(&OfdLocks::new(main.as_fd())).map_err(io())?;
        if !is_ours {
            self.reader_state.handles.lock().left_behind.push(main);
            return Ok(false);
        }
        self.keep_aside_strangers()?;
        let file = self.files.open_to_overwrite(inner)?;
        write_file(&*self.node.disk, &file, pages).map_err(io())?;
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
