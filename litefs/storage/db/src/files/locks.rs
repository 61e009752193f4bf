//! Takes SQLite's locks, on files that litefs has opened through the mount.

use std::fs::File;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use litefs_sqlite_format::locks::{LockRange, OfdLocks, db, shm};

use crate::{DbError, DbFiles};

/// How long one round waits at least for a lock that is contended.
const ROUND: Duration = Duration::from_millis(10);
/// How long new readers in a rollback mode are kept out while litefs waits for the current ones.
const HOLD_READERS_OFF: Duration = Duration::from_millis(200);
/// How long to wait between two attempts to take a lock.
const LOCK_POLL: Duration = Duration::from_micros(50);

/// Waits for a lock that programs hold most of the time, and takes it as soon as they release it.
pub(crate) fn seize(
    locks: &OfdLocks<'_>,
    range: LockRange,
    until: Instant,
) -> std::io::Result<bool> {
    locks.wait_write(range, until.max(Instant::now() + ROUND))
}

/// Takes EXCLUSIVE on a database in a rollback mode, once its readers have finished. Returns
/// `false` and admits readers again if that takes too long.
pub(crate) fn keep_readers_out(main: &OfdLocks<'_>) -> std::io::Result<bool> {
    let until = Instant::now() + HOLD_READERS_OFF;
    if !main.try_write(db::PENDING)? {
        return Ok(false);
    }
    while !main.try_write(db::SHARED)? {
        if Instant::now() >= until {
            main.unlock(db::PENDING)?;
            return Ok(false);
        }
        #[expect(clippy::disallowed_methods, reason = "polls SQLite's locks")]
        std::thread::sleep(LOCK_POLL);
    }
    Ok(true)
}

/// Takes DMS, WRITE and CKPT on a wal-index. Returns `false` if a program prevents that.
pub(crate) fn lock_index(shm: &File) -> std::io::Result<bool> {
    let locks = OfdLocks::new(shm.as_fd());
    Ok(locks.try_read(shm::DMS)? && locks.try_write(shm::WRITE)? && locks.try_write(shm::CKPT)?)
}

impl DbFiles {
    /// Takes PENDING, so that no transaction begins in the present file while the result is open.
    pub(crate) fn lock_out_readers(&self) -> Result<File, DbError> {
        let file = self.open_for_locks()?;
        let until = Instant::now() + HOLD_READERS_OFF;
        match seize(&OfdLocks::new(file.as_fd()), db::PENDING, until) {
            Ok(true) => Ok(file),
            Ok(false) => Err(self.busy(crate::Busy::Lock("PENDING"))),
            Err(error) => Err(DbError::io("lock", &self.paths.mounted)(error)),
        }
    }

    /// Opens the empty file through the mount, and takes RESERVED and PENDING. Returns `None` if
    /// there is no empty file, and `false` if a program is about to fill it.
    pub(crate) fn reserve(&self, until: Instant) -> Result<Option<(File, bool)>, DbError> {
        if !self.is_empty_file() {
            return Ok(None);
        }
        let path = &self.paths.mounted;
        let file = self.open_for_locks()?;
        let locks = OfdLocks::new(file.as_fd());
        let seized = seize(&locks, db::RESERVED, until).and_then(|is_ours| match is_ours {
            true => seize(&locks, db::PENDING, until),
            false => Ok(false),
        });
        let is_ours = seized.map_err(DbError::io("lock", path))?;
        Ok(Some((file, is_ours)))
    }
}
