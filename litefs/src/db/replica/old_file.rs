//! Keeps the database file unchanged for read transactions that began before there was a WAL.
//!
//! Such a transaction reads the file alone, and checkpoints know nothing of it. So litefs holds
//! read lock 0 of the wal-index in its place, which stops every checkpoint (`walCheckpoint` in
//! wal.c). litefs also keeps RESERVED, so that the transaction cannot write. Both outlast a change
//! of the role.
//!
//! The end of such a transaction is not always visible. SQLite takes one SHARED lock for all
//! connections of a process, and a connection with a WAL never releases it. [`Seen::is_over`]
//! therefore has a time limit for that case; docs/limits.md states it.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use sqlite_format::locks::{OfdLocks, db, shm};

use super::file_writer::ReplicaFile;
use super::wal_writer::lock;
use crate::db::files::DbFiles;
use crate::db::{Db, DbError};

/// A connection that has not opened the WAL after this long is idle, if others of its process have.
const IDLE_AFTER: Duration = Duration::from_secs(600);
/// The counts of handles are not read at one moment, so several looks in a row must agree.
const LOOK_COUNT: u32 = 3;

/// The locks that protect the file.
#[derive(Debug)]
pub(in crate::db) struct OldFile {
    main: Arc<File>,
    index: File,
    backing_ino: Option<u64>,
    since: Instant,
    agreeing_look_count: u32,
}

/// What can be seen of the programs that have the database open.
#[derive(Debug, Clone, Copy)]
struct Seen {
    /// A process holds a lock on the database, and none on its wal-index.
    has_reader_without_wal: bool,
    connection_count: u32,
    wal_connection_count: u32,
    age: Duration,
}

impl Seen {
    /// Returns whether all transactions that began without the WAL have ended.
    fn is_over(self) -> bool {
        !self.has_reader_without_wal
            && (self.wal_connection_count >= self.connection_count || self.age >= IDLE_AFTER)
    }
}

impl OldFile {
    pub(super) fn protect(files: &DbFiles, file: &ReplicaFile) -> Result<OldFile, DbError> {
        let index = files.open_companion("-shm")?;
        lock(&index, shm::DMS, false, "DMS", &files.paths.shm)?;
        lock(&index, shm::READ[0], false, "READ", &files.paths.shm)?;
        Ok(OldFile {
            main: file.locked.clone(),
            index,
            backing_ino: files.main_ino(),
            since: Instant::now(),
            agreeing_look_count: 0,
        })
    }

    fn has_reader_without_wal(&self) -> bool {
        let locks = std::fs::read_to_string("/proc/locks").unwrap_or_default();
        let holders = |file: &File| {
            file.metadata()
                .map(|m| holders(&locks, m.dev(), m.ino()))
                .unwrap_or_default()
        };
        !holders(&self.main).is_subset(&holders(&self.index))
    }
}

impl Drop for OldFile {
    fn drop(&mut self) {
        // The WAL may share the descriptor. An unlock of an open file does not fail.
        let _ = OfdLocks::new(self.main.as_fd()).unlock(db::RESERVED);
    }
}

/// Returns the processes that hold a POSIX lock on a file. proc_locks(5) has the format.
fn holders(locks: &str, dev: u64, ino: u64) -> BTreeSet<&str> {
    let file = format!("{:02x}:{:02x}:{ino}", libc::major(dev), libc::minor(dev));
    let holder = |line| match str::split_whitespace(line).collect::<Vec<_>>()[..] {
        [_, "POSIX", _, _, pid, of, ..] if of == file => Some(pid),
        _ => None,
    };
    locks.lines().filter_map(holder).collect()
}

impl Db {
    /// Counts a program that opens the WAL for writing, as each connection of SQLite does.
    pub fn wal_opened(&self) {
        self.wal_users.fetch_add(1, Ordering::AcqRel);
    }

    /// Counts such a program that closes the WAL.
    pub fn wal_closed(&self) {
        let _ = self
            .wal_users
            .fetch_update(Ordering::AcqRel, Ordering::Acquire, |n| n.checked_sub(1));
    }

    /// Returns whether [`OldFile`] has a handle on the database file that the WAL does not share.
    pub(super) fn has_old_file_handle(&self) -> bool {
        self.old_file.lock().as_ref().is_some_and(|old| {
            Arc::strong_count(&old.main) == 1 && old.backing_ino == self.files.main_ino()
        })
    }

    /// Lets checkpoints go on once no transaction reads the file alone. Call it from time to time,
    /// from a thread that serves no requests of the mount.
    pub fn release_old_file(&self) {
        if self.old_file.lock().is_none() {
            return;
        }
        let _inner = self.lock();
        let wal_connection_count = self
            .wal_users
            .load(Ordering::Acquire)
            .min(self.files.handle_count("-wal"));
        let connection_count = self.handles_in_mount();
        let Some(mut old) = self.old_file.lock().take() else {
            return;
        };
        if connection_count == 0 || old.backing_ino != self.files.main_ino() {
            return;
        }
        let seen = Seen {
            has_reader_without_wal: old.has_reader_without_wal(),
            connection_count,
            wal_connection_count,
            age: old.since.elapsed(),
        };
        old.agreeing_look_count = if seen.is_over() {
            old.agreeing_look_count + 1
        } else {
            0
        };
        if old.agreeing_look_count < LOOK_COUNT {
            *self.old_file.lock() = Some(old);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_connections_that_cannot_be_told_apart_have_a_time_limit() {
        for (has_reader_without_wal, wal_connection_count, age, is_over) in [
            (false, 2, Duration::ZERO, true),
            (false, 1, IDLE_AFTER / 2, false),
            (false, 1, IDLE_AFTER, true),
            (true, 2, Duration::MAX, false),
        ] {
            let seen = Seen {
                has_reader_without_wal,
                connection_count: 2,
                wal_connection_count,
                age,
            };
            assert_eq!(seen.is_over(), is_over, "{seen:?}");
        }
    }

    #[test]
    fn the_kernel_names_the_holder_of_a_posix_lock_and_not_of_ours() {
        let file = tempfile::tempfile().unwrap();
        let m = file.metadata().unwrap();
        let locks = || std::fs::read_to_string("/proc/locks").unwrap();
        assert!(OfdLocks::new(file.as_fd()).try_read(db::SHARED).unwrap());
        assert!(holders(&locks(), m.dev(), m.ino()).is_empty());
        rustix::fs::fcntl_lock(&file, rustix::fs::FlockOperation::LockShared).unwrap();
        // The list is read in pieces, and may skip a line while other processes unlock.
        let pid = std::process::id().to_string();
        assert!((0..10).any(|_| holders(&locks(), m.dev(), m.ino()).contains(&*pid)));
    }
}
