//! Writes a snapshot straight into the file that programs have open, when the WAL cannot take it:
//! it has another page size, or the volume has no room.

use std::io;

use litefs_ltx::Pgno;
use litefs_sqlite_format::locks::shm as shm_lock;
use litefs_sqlite_format::wal::WAL_HEADER_LEN;

use super::ReplicaWal;
use crate::replica::pages::{Pages, reserve_room, write_in_order};
use crate::{DbError, DbPaths, steps};
use litefs_base::disk::crash_point;

impl ReplicaWal {
    /// Puts a whole database into the open file. Returns `false` if a reader is in a transaction.
    ///
    /// # Errors
    /// The disk fails. The file is then no database, and the snapshot must take its name.
    pub(crate) fn replace(&mut self, paths: &DbPaths, pages: &dyn Pages) -> Result<bool, DbError> {
        match (self.hold_off_readers()).map_err(DbError::io("lock", &paths.shm))? {
            true => self.replace_unread(paths, pages).map(|()| true),
            false => Ok(false),
        }
    }

    /// Prepares to replace some pages only: holds readers off, copies all frames into the file, and
    /// reserves room for `page_count` pages. Returns the first page, unless a program is in the way.
    ///
    /// # Errors
    /// The disk fails or is full. Readers find the database as it was.
    pub(crate) fn prepare_replace(
        &mut self,
        paths: &DbPaths,
        page_count: u32,
    ) -> Result<Option<Vec<u8>>, DbError> {
        let is_unread = (self.hold_off_readers()).map_err(DbError::io("lock", &paths.shm))?;
        if !is_unread || !self.is_sealed() {
            return Ok(None); // INV-FENCE-2
        }
        let (disk, last) = (self.node.disk.clone(), self.header.mx_frame);
        let len = self.wal_header.page_size.len_of(page_count);
        self.index.set_backfill_attempted(last);
        let copied = (self.backfill(paths, self.index.backfill(), last)).and_then(|()| {
            self.index.set_backfill(last);
            reserve_room(&*disk, &self.main_backing, len)
                .and_then(|()| disk.sync_data(steps::REPLACE_INDEX, &self.main_backing))
                .map_err(DbError::io("write", &paths.main))
        });
        self.seal_own_writes();
        copied?;
        let mut first_page = None;
        let keep = |_, page: &[u8]| first_page = Some(page.to_vec());
        self.read_seen(paths, &[Pgno::ONE].into(), keep)?;
        Ok(first_page)
    }

    /// Takes each free read lock, and keeps new readers out. Returns whether litefs has all read
    /// locks. [`let_readers_in`](Self::let_readers_in) ends this.
    ///
    /// Overlapping readers could keep a lock for ever, so this invalidates the wal-index. Readers
    /// cannot rebuild it while litefs holds WRITE, and retry for up to ten seconds. A reader that
    /// outlives the daemon rebuilds it.
    pub(crate) fn hold_off_readers(&mut self) -> io::Result<bool> {
        let mut held = self.held_off.take().unwrap_or_default();
        self.index.invalidate();
        let mut taken = Ok(true);
        for range in shm_lock::READ {
            if held.contains(&range) {
                continue;
            }
            match self.locks().try_write(range) {
                Ok(true) => held.push(range),
                Ok(false) => taken = taken.map(|_| false),
                Err(error) => taken = Err(error),
            }
        }
        self.held_off = Some(held);
        taken
    }

    /// Lets readers begin transactions again.
    pub(crate) fn let_readers_in(&mut self) {
        let Some(held) = self.held_off.take() else {
            return;
        };
        if let Err(error) = self.index.publish(&self.header) {
            // This is not expected, because the first block is mapped already.
            tracing::error!(%error, "wal-index stays invalid: readers get SQLITE_PROTOCOL");
        }
        for range in held {
            let _ = self.locks().unlock(range);
        }
    }

    /// Empties the WAL, and writes pages into the file while readers are held off. They see them at
    /// their next transaction.
    ///
    /// The first page must be among them, and is zeroed until the end. A program that outlives the
    /// daemon therefore cannot read a half-written database.
    ///
    /// # Errors
    /// The disk fails. The file is then no database.
    pub(crate) fn replace_unread(
        &mut self,
        paths: &DbPaths,
        pages: &dyn Pages,
    ) -> Result<(), DbError> {
        let written = self.write_over(paths, pages);
        self.seal_own_writes();
        written
    }

    fn write_over(&mut self, paths: &DbPaths, pages: &dyn Pages) -> Result<(), DbError> {
        let (page_size, page_count) = (pages.page_size(), pages.page_count());
        self.renew_header(page_size);
        (self.last_attempt, self.unsummed) = (0, 0);
        let header = self.empty_index(page_count);
        self.header = self
            .index
            .build([], &header)
            .map_err(|e| DbError::io("publish", &paths.shm)(io::Error::other(e)))?;
        let io = || DbError::io("write", &paths.main);
        let (disk, step) = (&*self.node.disk, steps::REPLACE_INDEX);
        // After a power cut, old frames must not overlay the new pages.
        self.put_header(step)
            .and_then(|()| disk.set_len(step, &self.wal, WAL_HEADER_LEN as u64))
            .and_then(|()| disk.sync_data(step, &self.wal))
            .map_err(DbError::io("write", &paths.wal))?;
        self.header_is_written = true;
        let first = vec![0; page_size.len()];
        self.put_page(step, Pgno::ONE, &first).map_err(io())?;
        crash_point(steps::REPLACE_BEGUN);
        let later = pages.pgnos().filter(|pgno| *pgno != Pgno::ONE);
        write_in_order(disk, &self.main_backing, pages, later).map_err(io())?;
        let mut first = Vec::new();
        pages.read(Pgno::ONE, &mut first).map_err(io())?;
        self.put_page(steps::REPLACE_WRITTEN, Pgno::ONE, &first)
            .map_err(io())?;
        disk.sync_data(steps::REPLACE_WRITTEN, &self.main_backing)
            .map_err(io())?;
        self.show_from(paths, 0)
            .map_err(DbError::io("read", &paths.wal))?;
        self.node.show(&paths.relative).map_err(io())
    }

    /// Stops serving files that were replaced. A reader finishes its transaction, and gets
    /// an error at the next. Otherwise it would see the old state for ever.
    pub(crate) fn end_readers(&mut self, paths: &DbPaths) {
        let header = self.empty_index(self.header.n_page);
        let nothing = vec![0; self.wal_header.page_size.len()];
        let ended = self
            .put_page(steps::REPLACE_INDEX, Pgno::ONE, &nothing)
            .and_then(|()| self.node.show(&paths.relative))
            .and_then(|()| self.index.publish(&header).map_err(io::Error::other));
        if let Err(error) = ended {
            tracing::warn!(path = %paths.main.display(), %error, "programs that have the replaced file open keep reading the old one");
        }
    }
}
