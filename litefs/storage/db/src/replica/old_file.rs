//! Protects connections that read a database in a rollback mode before it got a WAL.
//!
//! | such a connection | needs | so litefs holds |
//! |---|---|---|
//! | is idle | to find the WAL: only that makes it drop its cached pages, because commits in a WAL leave the change counter alone | SHARED, so that no program removes the WAL at its close |
//! | is in a transaction | an unchanged file | read lock 0 of the wal-index, which stops every checkpoint (`walCheckpoint` in wal.c); and RESERVED, so that the transaction cannot write |
//!
//! These locks outlast a change of the role. They end once each connection has opened the WAL.
//!
//! The two cases cannot always be told apart. SQLite takes one SHARED lock for all connections of a
//! process, and a connection with a WAL never releases it. So the second row has a time limit, which
//! docs/reference/rollback-journals.md states.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use litefs_base::ListedLock;
use litefs_sqlite_format::locks::{OfdLocks, db, shm};

use super::wal_writer::lock;
use crate::{DbError, DbFiles, Replica};

/// A connection that has not opened the WAL after this long is idle, if others of its process have.
const IDLE_AFTER: Duration = Duration::from_secs(600);
/// The counts of handles are not read at one moment, so several looks in a row must agree.
const LOOK_COUNT: u32 = 3;

/// The locks for connections that have not opened the WAL yet.
#[derive(Debug)]
pub(crate) struct OldFile {
    /// Holds SHARED. The WAL that litefs writes may share it.
    main: Arc<File>,
    /// Holds read lock 0, while a transaction may be reading the file alone.
    index: Option<Arc<File>>,
    backing_ino: Option<u64>,
    since: Instant,
    /// What the last looks found, and how many in a row did.
    found: (Need, u32),
}

/// What the connections without the WAL need.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Need {
    Nothing,
    Wal,
    UnchangedFile,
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
    fn need(self) -> Need {
        if self.has_reader_without_wal {
            Need::UnchangedFile
        } else if self.wal_connection_count >= self.connection_count {
            Need::Nothing
        } else if self.age >= IDLE_AFTER {
            Need::Wal
        } else {
            Need::UnchangedFile
        }
    }
}

impl OldFile {
    /// Keeps the locks of `main`, and those that [`stop_checkpoints`] took on `index`.
    pub(crate) fn new(files: &DbFiles, main: Arc<File>, index: Option<File>) -> OldFile {
        OldFile {
            main,
            index: index.map(Arc::new),
            backing_ino: files.main_ino(),
            since: Instant::now(),
            found: (Need::UnchangedFile, 0),
        }
    }
}

impl Drop for OldFile {
    fn drop(&mut self) {
        // The WAL may keep the descriptor open. An unlock of an open file does not fail.
        let _ = OfdLocks::new(self.main.as_fd()).unlock(db::RESERVED);
    }
}

/// Opens the wal-index, and locks it as a reader of the database file does.
pub(super) fn stop_checkpoints(files: &DbFiles) -> Result<File, DbError> {
    let index = files.open_companion("-shm")?;
    lock(&index, shm::DMS, false, "DMS", &files.paths.shm)?;
    lock(&index, shm::READ[0], false, "READ", &files.paths.shm)?;
    Ok(index)
}

fn has_reader_without_wal(main: &File, index: &File) -> bool {
    let locks = ListedLock::all();
    !holders(&locks, main).is_subset(&holders(&locks, index))
}

/// Returns the processes that hold a POSIX lock on a file.
fn holders(locks: &[ListedLock], file: &File) -> BTreeSet<u32> {
    let Ok(meta) = file.metadata() else {
        return BTreeSet::new();
    };
    let on_file = locks.iter().filter(|lock| lock.is_on(&meta));
    on_file.filter_map(ListedLock::holder).collect()
}

impl Replica<'_> {
    /// Returns whether [`OldFile`] has a handle on the database file that the WAL does not share.
    pub(super) fn has_old_file_handle(&self) -> bool {
        self.reader_state
            .old_file
            .lock()
            .as_ref()
            .is_some_and(|old| {
                Arc::strong_count(&old.main) == 1 && old.backing_ino == self.files.main_ino()
            })
    }

    /// Returns whether a transaction may be reading the database file without the WAL.
    pub(crate) fn must_keep_file_unchanged(&self) -> bool {
        (self.reader_state.old_file.lock().as_ref()).is_some_and(|old| old.index.is_some())
    }

    /// Releases the locks that connections without the WAL no longer need. Call it from time to
    /// time, from a thread that serves no requests of the mount.
    pub fn release_old_file(&self) {
        let Some((since, seen)) = self.look_at_connections() else {
            return;
        };
        let mut slot = self.reader_state.old_file.lock();
        let Some(old) = slot.as_mut().filter(|old| old.since == since) else {
            return;
        };
        let need = seen.need();
        old.found = (
            need,
            if old.found.0 == need {
                old.found.1.saturating_add(1)
            } else {
                1
            },
        );
        let is_gone = old.backing_ino != self.files.main_ino() || !self.files.has_wal_bytes();
        let released = match old.found {
            _ if is_gone || seen.connection_count == 0 => (slot.take(), None),
            (Need::Nothing, LOOK_COUNT..) => (slot.take(), None),
            (Need::Wal, LOOK_COUNT..) => (None, old.index.take()),
            _ => return,
        };
        // A close may wait for the mount.
        drop(slot);
        drop(released);
    }

    fn look_at_connections(&self) -> Option<(Instant, Seen)> {
        let (since, locked) = {
            let old = self.reader_state.old_file.lock();
            let old = old.as_ref()?;
            (
                old.since,
                old.index.clone().map(|index| (old.main.clone(), index)),
            )
        };
        let seen = Seen {
            has_reader_without_wal: locked.is_some_and(|(main, index)| {
                self.files.is_dotfile_locked() || has_reader_without_wal(&main, &index)
            }),
            wal_connection_count: self
                .programs
                .wal_users
                .load(Ordering::Acquire)
                .min(self.files.handle_count("-wal")),
            connection_count: self.handles_in_mount(),
            age: since.elapsed(),
        };
        Some((since, seen))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_connections_that_cannot_be_told_apart_have_a_time_limit() {
        for (has_reader_without_wal, wal_connection_count, age, need) in [
            (false, 2, Duration::ZERO, Need::Nothing),
            (false, 1, IDLE_AFTER / 2, Need::UnchangedFile),
            (false, 1, IDLE_AFTER, Need::Wal),
            (true, 2, Duration::MAX, Need::UnchangedFile),
        ] {
            let seen = Seen {
                has_reader_without_wal,
                connection_count: 2,
                wal_connection_count,
                age,
            };
            assert_eq!(seen.need(), need, "{seen:?}");
        }
    }

    #[test]
    fn the_kernel_names_the_holder_of_a_posix_lock_and_not_of_ours() {
        let file = tempfile::tempfile().unwrap();
        assert!(OfdLocks::new(file.as_fd()).try_read(db::SHARED).unwrap());
        assert!(holders(&ListedLock::all(), &file).is_empty());
        rustix::fs::fcntl_lock(&file, rustix::fs::FlockOperation::LockShared).unwrap();
        // The list is read in pieces, and may skip a line while other processes unlock.
        let is_listed = || holders(&ListedLock::all(), &file).contains(&std::process::id());
        assert!(litefs_testkit::best_of(10, "/proc/locks", is_listed));
    }
}
