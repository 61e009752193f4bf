//! Puts a database of another page size into the file that programs have open.

use std::fs::File;
use std::io::{self, Seek};
use std::os::unix::fs::FileExt;

use ltx::PageSize;
use sqlite_format::locks::shm as shm_lock;
use sqlite_format::wal::{WAL_HEADER_LEN, WalHeader, WalSalts};
use sqlite_format::wal_index::WalIndexHeader;

use super::ReplicaWal;
use crate::db::{DbError, DbPaths, steps};

impl ReplicaWal {
    /// Puts a database of another page size into the open file. Programs see it at their next
    /// transaction. Returns `false` if a reader is in a transaction.
    ///
    /// The first page is zeroed until the end. A program that outlives the daemon therefore cannot
    /// read a half-written database.
    ///
    /// # Errors
    /// The disk fails. The file is then no database, and `copy` must take its name.
    pub(in crate::db) fn replace(
        &mut self,
        paths: &DbPaths,
        copy: &File,
        page_size: PageSize,
        page_count: u32,
    ) -> Result<bool, DbError> {
        if !self
            .hold_off_readers()
            .map_err(DbError::io("lock", &paths.shm))?
        {
            return Ok(false);
        }
        let replaced = self.replace_unread(paths, copy, page_size, page_count);
        self.seal_own_writes();
        replaced.map(|()| true)
    }

    /// Takes each free read lock, and keeps new readers out. Returns whether litefs has all read
    /// locks. [`let_readers_in`](Self::let_readers_in) ends this.
    ///
    /// Overlapping readers could keep a lock for ever, so this invalidates the wal-index. Readers
    /// cannot rebuild it while litefs holds WRITE, and retry for up to ten seconds. A reader that
    /// outlives the daemon rebuilds it.
    pub(in crate::db) fn hold_off_readers(&mut self) -> io::Result<bool> {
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
    pub(in crate::db) fn let_readers_in(&mut self) {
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

    fn replace_unread(
        &mut self,
        paths: &DbPaths,
        copy: &File,
        page_size: PageSize,
        page_count: u32,
    ) -> Result<(), DbError> {
        self.wal_header = WalHeader {
            page_size,
            checkpoint_seq: self.wal_header.checkpoint_seq.wrapping_add(1),
            salts: WalSalts(rand::random(), rand::random()),
            ..self.wal_header
        };
        (self.last_attempt, self.unsummed) = (0, 0);
        let header = WalIndexHeader {
            change: self.header.change.wrapping_add(1),
            ..WalIndexHeader::of_empty(&self.wal_header, page_count)
        };
        self.header = self
            .index
            .build([], &header)
            .map_err(|e| DbError::io("publish", &paths.shm)(io::Error::other(e)))?;
        let io = || DbError::io("write", &paths.main);
        self.node
            .disk
            .write_all_at(
                steps::REPLACE_INDEX,
                &self.wal,
                &self.wal_header.encode(),
                0,
            )
            .and_then(|()| {
                self.node
                    .disk
                    .set_len(steps::REPLACE_INDEX, &self.wal, WAL_HEADER_LEN as u64)
            })
            .map_err(DbError::io("write", &paths.wal))?;
        self.header_is_written = true;
        let first = vec![0; page_size.len()];
        self.node
            .disk
            .write_all_at(steps::REPLACE_INDEX, &self.main_backing, &first, 0)
            .map_err(io())?;
        let (mut from, mut to) = (copy, &self.main_backing);
        let start = io::SeekFrom::Start(page_size.get().into());
        from.seek(start)
            .and_then(|_| to.seek(start))
            .and_then(|_| {
                self.node.disk.change(steps::REPLACE_BEGUN, &mut || {
                    io::copy(&mut from, &mut to).map(drop)
                })
            })
            .map_err(io())?;
        let len = u64::from(page_count) * u64::from(page_size.get());
        self.node
            .disk
            .set_len(steps::REPLACE_BEGUN, &self.main_backing, len)
            .map_err(io())?;
        let mut first = first;
        copy.read_exact_at(&mut first, 0).map_err(io())?;
        self.node
            .disk
            .write_all_at(steps::REPLACE_WRITTEN, &self.main_backing, &first, 0)
            .map_err(io())?;
        self.node
            .disk
            .sync_data(steps::REPLACE_WRITTEN, &self.main_backing)
            .map_err(io())?;
        self.show_from(paths, 0)
            .map_err(DbError::io("read", &paths.wal))?;
        self.node.show(&paths.relative).map_err(io())
    }

    /// Stops serving files that were replaced. A reader finishes its transaction, and gets
    /// `SQLITE_NOTADB` at the next. Otherwise it would see the old state for ever.
    pub(in crate::db) fn end_readers(&mut self, paths: &DbPaths) {
        let header = WalIndexHeader {
            change: self.header.change.wrapping_add(1),
            ..WalIndexHeader::of_empty(&self.wal_header, self.header.n_page)
        };
        let nothing = vec![0; self.wal_header.page_size.len()];
        let ended = self
            .node
            .disk
            .write_all_at(steps::REPLACE_INDEX, &self.main_backing, &nothing, 0)
            .and_then(|()| self.node.show(&paths.relative))
            .and_then(|()| self.index.publish(&header).map_err(io::Error::other));
        if let Err(error) = ended {
            tracing::warn!(path = %paths.main.display(), %error, "programs that have the replaced file open keep reading the old one");
        }
    }
}
