//! Writes pages into the file of a database in a rollback mode, between two read transactions.
//!
//! litefs holds RESERVED, so no program writes. It holds SHARED too, so none gets EXCLUSIVE.
//!
//! Under an EXCLUSIVE lock of litefs, a reader without a busy timeout would fail. So readers wait
//! at a barrier instead. A transaction takes SHARED, then looks for a journal, and only then reads
//! (`sqlite3PagerSharedLock` in pager.c). The barrier is at the journal's name:
//!
//! ```text
//! close the barrier ─▶ does a program hold SHARED? ─no─▶ write the pages ─▶ open it
//!                                   └─yes─▶ open it, and try again
//! ```
//!
//! A program that has the file as a mount of its own looks for the journal elsewhere. For such
//! readers litefs also holds PENDING while it writes, and they need a busy timeout.
//!
//! INV-DB-8: the file changes only while no read transaction is past the barrier, and its change
//! counter only grows. Connections keep their cached pages while they find the same counter.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use litefs_sqlite_format::header::DbHeader;
use litefs_sqlite_format::locks::{LockKind, OfdLocks, db};

use super::pages::{Pages, reserve_room, write_in_order};
use super::seal::Seal;
use super::wal_writer::{lock, open_backing};
use crate::{DbError, DbFiles};
use litefs_base::files::with_suffix;

/// How long new pages wait for a moment without readers.
pub(crate) const READERS_PATIENCE: Duration = Duration::from_millis(500);
const POLL: Duration = Duration::from_micros(20);

/// The file of a read-only database that programs read without a WAL.
#[derive(Debug)]
pub(crate) struct ReplicaFile {
    files: DbFiles,
    /// Opened through the mount, for its locks.
    pub(super) locked: Arc<File>,
    pub(super) backing: File,
    /// The state in which litefs left the file.
    pub(super) seal: Seal,
}

/// The outcome of a write.
#[derive(Debug)]
pub(super) enum Written {
    All,
    /// Readers were in the way all the time.
    Nothing,
    /// The file has a part of the pages. Its programs are cut off.
    Torn(DbError),
}

impl ReplicaFile {
    /// Takes the locks on a file in the mount. It may hold stronger ones, which are released.
    pub(crate) fn new(files: &DbFiles, locked: File) -> Result<ReplicaFile, DbError> {
        let path = &files.paths.main;
        let backing = open_backing(path)?;
        let seal = Seal::of(&backing).map_err(DbError::io("read", path))?;
        lock(&locked, db::RESERVED, true, "RESERVED", path)?;
        lock(&locked, db::SHARED, false, "SHARED", path)?;
        OfdLocks::new(locked.as_fd())
            .unlock(db::PENDING)
            .map_err(DbError::io("lock", path))?;
        Ok(ReplicaFile {
            files: files.clone(),
            locked: Arc::new(locked),
            backing,
            seal,
        })
    }

    /// Returns whether the file is as litefs left it (INV-FENCE-2).
    pub(super) fn is_sealed(&self) -> bool {
        Seal::of(&self.backing).is_ok_and(|now| now == self.seal)
    }

    /// Returns whether open connections would notice that page 1 has this header now.
    pub(super) fn is_noticed(&self, new: &DbHeader) -> bool {
        self.seal.header().is_some_and(|old| {
            new.change_counter
                .wrapping_sub(old.change_counter)
                .cast_signed()
                > 0
        })
    }

    /// Writes pages, among them page 1, as soon as no program is in a transaction.
    ///
    /// # Errors
    /// The disk fails. Nothing is written then.
    pub(super) fn write(&mut self, pages: &dyn Pages, locks_out: bool) -> Result<Written, DbError> {
        let DbFiles { node, paths, .. } = &self.files;
        let io = || DbError::io("write", &paths.main);
        let mut seal = self.seal;
        // No WAL can take readers to another page size, so that waits longer.
        let is_resized = seal
            .header()
            .is_some_and(|old| old.page_size != pages.page_size());
        let patience = READERS_PATIENCE * if is_resized { 4 } else { 1 };
        let written = self.between_transactions(patience, locks_out, || {
            if !self.is_sealed() {
                return Ok(Written::Nothing);
            }
            let len = pages.page_size().len_of(pages.page_count());
            let written = reserve_room(&*node.disk, &self.backing, len).map(|()| {
                // Write the first page last, because it contains the change counter. A reader
                // without locks then sees the new counter, and discards the pages that it cached
                // during the write.
                let mut pgnos = pages.pgnos();
                let first = pgnos.next();
                match write_in_order(&*node.disk, &self.backing, pages, pgnos.chain(first)) {
                    Ok(()) => Written::All,
                    Err(error) => Written::Torn(io()(error)),
                }
            });
            // After an error the old seal stays, and the file is compared.
            seal = Seal::of(&self.backing).unwrap_or(seal);
            let written = written.map(|written| match (written, node.show(&paths.relative)) {
                (Written::All, Err(error)) => Written::Torn(io()(error)),
                (written, _) => written,
            });
            if matches!(written, Ok(Written::Torn(_))) {
                self.files.end_connections();
            }
            written.map_err(io())
        });
        self.seal = seal;
        written?.unwrap_or(Ok(Written::Nothing))
    }

    /// Runs `change` behind the closed barrier, and with `locks_out` also under PENDING. Returns
    /// `None` if readers leave no moment for it.
    pub(super) fn between_transactions<T>(
        &self,
        patience: Duration,
        locks_out: bool,
        mut change: impl FnMut() -> T,
    ) -> Result<Option<T>, DbError> {
        let paths = &self.files.paths;
        let Some(barrier) = self.barrier() else {
            return Ok(None);
        };
        let locks = OfdLocks::new(self.locked.as_fd());
        let began = Instant::now();
        let mut wait = || loop {
            // Before the try, so that a process that was stopped tries once more.
            let waited = began.elapsed();
            // As a writer does in SQLite: new readers stay out, and those inside finish.
            let is_locked_out = !locks_out || locks.try_write(db::PENDING)?;
            let done = barrier.closed(|| {
                self.is_unread()
                    .map(|is_unread| (is_locked_out && is_unread).then(&mut change))
            })?;
            if done.is_some() || waited >= patience {
                return io::Result::Ok(done);
            }
            #[expect(clippy::disallowed_methods, reason = "polls SQLite's locks")]
            std::thread::sleep(POLL);
        };
        let done = wait();
        let unlocked = locks.unlock(db::PENDING);
        unlocked.and(done).map_err(DbError::io("lock", &paths.main))
    }

    /// Puts up an open barrier at the journal's name. Returns `None` without a mount.
    pub(super) fn barrier(&self) -> Option<litefs_fuse::Barrier> {
        let DbFiles { node, paths, .. } = &self.files;
        let journal = with_suffix(&paths.relative, "-journal");
        node.invalidator()?.barrier(&journal, &paths.relative)
    }

    fn is_unread(&self) -> io::Result<bool> {
        let reader = OfdLocks::new(self.locked.as_fd()).conflict(LockKind::Write, db::SHARED)?;
        Ok(reader.is_none() && !self.files.is_dotfile_locked())
    }
}
