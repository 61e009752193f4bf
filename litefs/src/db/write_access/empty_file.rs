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

use std::fs::{File, OpenOptions};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::Ordering;
use std::time::Instant;

use sqlite_format::locks::{OfdLocks, db};

use super::revoke::{Opened, Try, keep_readers_out, lock_index, seize};
use crate::db::files::view::View;
use crate::db::replica::apply::write_file;
use crate::db::replica::pages::Pages;
use crate::db::replica::wal_writer::ReplicaWal;
use crate::db::{Db, DbError, Inner};

impl Db {
    /// Returns whether the file is there and empty.
    fn is_empty_file(&self) -> bool {
        std::fs::symlink_metadata(&self.paths.main).is_ok_and(|m| m.is_file() && m.len() == 0)
    }

    /// Returns whether programs have an empty file open that we keep for the database.
    pub(in crate::db) fn is_awaited(&self) -> bool {
        self.gate.lock().reserved.is_some()
    }

    /// Opens the empty file through the mount, and takes the locks by which SQLite begins to read and to fill it; `None` if there
    /// is no such file, `false` if a program is about to fill it.
    fn reserve(&self, until: Instant) -> Result<Option<(File, bool)>, DbError> {
        if !self.is_empty_file() {
            return Ok(None);
        }
        let path = &self.paths.mounted;
        let file = (self.node)
            .in_mount(|| OpenOptions::new().read(true).write(true).open(path))
            .map_err(DbError::io("open", path))?;
        let locks = OfdLocks::new(file.as_fd());
        let seized = seize(&locks, db::RESERVED, until).and_then(|is_ours| match is_ours {
            true => seize(&locks, db::PENDING, until),
            false => Ok(false),
        });
        let is_ours = seized.map_err(DbError::io("lock", path))?;
        Ok(Some((file, is_ours)))
    }

    /// Lets a program open the empty file, or what it has become meanwhile.
    ///
    /// Uses the mount: call it from a thread that serves none of its requests.
    ///
    /// # Errors
    /// Disk, or a lock that somebody holds.
    pub fn open_unborn(&self) -> Result<(), DbError> {
        let is_held = || self.is_writable() || self.gate.lock().reserved.is_some();
        let reserved = match is_held() {
            true => None,
            false => self.reserve(Instant::now())?,
        };
        {
            let inner = self.lock();
            if inner.page_count == 0 {
                let is_held = is_held();
                let mut gate = self.gate.lock();
                if let (Some((file, true)), false) = (reserved, is_held) {
                    gate.reserved = Some(file);
                }
                gate.handle_count += 1;
                return Ok(());
            }
        }
        self.open_for_readers()
    }

    /// Fences a database that has no pages; not if it gets some just now.
    pub(in crate::db) fn fence_unborn(&self, until: Instant) -> Result<Option<Try>, DbError> {
        let reserved = match self.reserve(until)? {
            Some((_, false)) => return Ok(Some(Try::Held("RESERVED"))),
            Some((file, true)) => Some(file),
            None => None,
        };
        // What is copied here just now and not whole yet stays this node's own.
        let is_filled = !self.is_being_copied()
            && View::open(&self.paths, false)?.is_some_and(|view| view.is_whole());
        if reserved.is_some() != self.is_empty_file() || is_filled {
            return Ok(None);
        }
        let mut inner = self.lock();
        if inner.page_count > 0 {
            return Ok(None);
        }
        self.fence_empty(&mut inner, reserved);
        Ok(Some(Try::Fenced))
    }

    /// Makes a replica's of a database without pages, with the locks of the empty file if there is one.
    pub(in crate::db) fn fence_empty(&self, inner: &mut Inner, reserved: Option<File>) {
        Self::forget_wal(inner);
        (inner.cursor, inner.stamp) = (None, None);
        (inner.unseen, inner.in_doubt) = (None, None);
        self.gate.lock().reserved = reserved;
        self.is_primary.store(false, Ordering::Release);
    }

    /// Brings a database that is new to this node into the empty file that programs have open. Returns whether it could: a
    /// program that goes on reading the empty one keeps it, and can never write it.
    pub(in crate::db) fn fill_reserved(
        &self,
        inner: &mut Inner,
        pages: &dyn Pages,
    ) -> Result<bool, DbError> {
        let Some(main) = self.gate.lock().reserved.take() else {
            return Ok(false);
        };
        let io = || DbError::io("write", &self.paths.main);
        // As the mount numbers them.
        let inode = |m: std::fs::Metadata| m.ino();
        let here = (self.node).in_mount(|| std::fs::symlink_metadata(&self.paths.mounted));
        let is_here = here.is_ok_and(|here| main.metadata().map(inode).ok() == Some(here.ino()));
        let is_ours = is_here
            && self.is_empty_file()
            && keep_readers_out(&OfdLocks::new(main.as_fd())).map_err(io())?;
        if !is_ours {
            self.gate.lock().left_behind.push(main);
            return Ok(false);
        }
        self.keep_aside_strangers()?;
        let file = self.open_to_overwrite(inner)?;
        write_file(&file, pages).map_err(io())?;
        (self.node).invalidate(|inv| inv.data(&self.paths.relative, 0, 0));
        let mut files = Opened { main, shm: None };
        self.open_index(&mut files)?;
        self.make_wal()?;
        let Some(shm) = files.shm.filter(|shm| lock_index(shm).unwrap_or(false)) else {
            // Nobody has been let in who could hold it.
            return Err(DbError::Locked {
                what: "wal-index",
                path: self.paths.shm.clone(),
            });
        };
        let (size, count) = (pages.page_size(), pages.page_count());
        inner.replica_wal = Some(ReplicaWal::anew(
            &self.node,
            &self.paths,
            files.main,
            shm,
            size,
            count,
        )?);
        self.gate.lock().is_prepared = true;
        Ok(true)
    }
}
