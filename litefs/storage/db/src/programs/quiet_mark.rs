//! The *quiet mark*: a byte in the wal-index that lets programs with the library commit unheard.
//!
//! The library reads the byte under SQLite's write lock. Without the mark, it tells the mount of
//! the lock, and relays its writes (adr/0027). Zero is no mark, so a new wal-index is safe.
//!
//! ```text
//! Heard ──set──▶ Marked ──erase──▶ Erased ──the write lock is free once──▶ Heard
//! ```
//!
//! INV-QUIET-1: a program with the library commits unheard only in `Marked` and `Erased`. Writes
//! are granted only in `Heard`. All code that counts on hearing a commit asks [`QuietMark::is_on`].

use std::fs::File;
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use litefs_sqlite_format::locks::{LockKind, OfdLocks, shm};
use parking_lot::Mutex;

use crate::{DbError, DbFiles};
use litefs_base::files::with_suffix;

/// `QUIET` in `preload::locks`. It stands in the byte of the write lock, which SQLite never reads
/// or writes (`aLock` of `WalCkptInfo` in wal.c).
const MARK: u8 = b'q';

/// Rises before any mark is erased, so that none is set for a reason that has just ended.
static ERASURE_COUNT: AtomicU64 = AtomicU64::new(0);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// No program has opened the wal-index yet. An earlier daemon may have left a mark.
    Unknown,
    Heard,
    Marked,
    /// A transaction that began under the mark may still be open. The number tells erasures apart.
    Erased(u64),
}

/// The mark of one database.
#[derive(Debug)]
pub struct QuietMark {
    files: DbFiles,
    /// A leaf lock. The byte is written under it.
    state: Mutex<State>,
    /// The wal-index of the programs may have lost its name, by which litefs would erase a mark.
    is_abandoned: AtomicBool,
}

impl QuietMark {
    pub(super) fn new(files: &DbFiles) -> QuietMark {
        QuietMark {
            files: files.clone(),
            state: Mutex::new(State::Unknown),
            is_abandoned: AtomicBool::new(false),
        }
    }

    /// Sets the mark if `may` allows it. Code that ends a condition of `may` erases the mark
    /// afterwards, and that erasure wins even if `may` has already returned.
    ///
    /// # Errors
    /// The wal-index cannot be written.
    pub fn set_if(&self, may: impl FnOnce() -> bool) -> Result<(), DbError> {
        let erasure_count = || ERASURE_COUNT.load(Ordering::SeqCst);
        let before = erasure_count();
        if self.is_abandoned.load(Ordering::SeqCst) || !may() {
            return Ok(());
        }
        let mut state = self.state.lock();
        if erasure_count() != before {
            return Ok(());
        }
        *state = State::Marked;
        self.write(MARK)
    }

    /// Fails the calls of [`set_if`](Self::set_if) that are under way, for all databases.
    pub fn begin_erasures() {
        ERASURE_COUNT.fetch_add(1, Ordering::SeqCst);
    }

    /// Makes the library tell of its next transaction. It does not use the mount.
    ///
    /// # Errors
    /// The wal-index cannot be written. The mark then counts as set.
    pub fn erase(&self) -> Result<(), DbError> {
        let no = ERASURE_COUNT.fetch_add(1, Ordering::SeqCst);
        let mut state = self.state.lock();
        if *state == State::Marked {
            self.write(0)?;
            *state = State::Erased(no);
        }
        Ok(())
    }

    /// Erases the mark before the wal-index loses its name. It is not set again until a program
    /// opens that name. This does not use the mount.
    ///
    /// # Errors
    /// The wal-index cannot be written. It must then keep its name.
    pub fn abandon(&self) -> Result<(), DbError> {
        self.is_abandoned.store(true, Ordering::SeqCst);
        self.erase()
    }

    /// Erases the mark, and ends it if no transaction is open. Returns whether it has ended. Uses
    /// the mount: call it from a thread that serves none of its requests.
    ///
    /// # Errors
    /// The wal-index cannot be written or opened.
    pub fn try_end(&self) -> Result<bool, DbError> {
        self.erase()?;
        let erased = *self.state.lock();
        let is_free = matches!(erased, State::Erased(_)) && !self.has_writer()?;
        let mut state = self.state.lock();
        if is_free && *state == erased {
            *state = State::Heard;
        }
        Ok(matches!(*state, State::Heard | State::Unknown))
    }

    /// Ends the mark of a read-only database, which has no open transaction (INV-ROLE-1).
    pub(crate) fn end_while_read_only(&self) -> Result<(), DbError> {
        self.erase()?;
        let mut state = self.state.lock();
        if *state != State::Unknown {
            *state = State::Heard;
        }
        Ok(())
    }

    /// Erases the mark of an earlier daemon, before the first program gets the wal-index. SQLite
    /// does not empty one that litefs has open (`unixLockSharedMemory` in os_unix.c).
    pub(super) fn before_open(&self) {
        self.is_abandoned.store(false, Ordering::SeqCst);
        let mut state = self.state.lock();
        if *state == State::Unknown {
            // The next erasure tries again, and reports its error.
            *state = self.write(0).map_or(State::Marked, |()| State::Heard);
        }
    }

    /// Returns whether the mark was set, and has not ended.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        matches!(*self.state.lock(), State::Marked | State::Erased(_))
    }

    /// Returns whether a program with the library may commit unheard.
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.is_pending() && self.files.handle_count("-shm") > 0
    }

    /// Only tests the lock. Taking it would fail a writer without a busy timeout.
    fn has_writer(&self) -> Result<bool, DbError> {
        let path = with_suffix(&self.files.paths.mounted, "-shm");
        let holder = (self.files.node.in_mount(|| File::open(&path)))
            .and_then(|index| OfdLocks::new(index.as_fd()).conflict(LockKind::Read, shm::WRITE));
        match holder {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            holder => Ok(holder.map_err(DbError::io("lock", &path))?.is_some()),
        }
    }

    /// Writes the backing file, which programs share by passthrough. A wal-index that is missing or
    /// still empty stays so.
    fn write(&self, byte: u8) -> Result<(), DbError> {
        let (path, offset) = (&self.files.paths.shm, shm::WRITE.start);
        let written = File::options().read(true).write(true).open(path);
        let written = written.and_then(|index| {
            let mut found = [byte];
            index.read_at(&mut found, offset)?;
            match found == [byte] {
                true => Ok(()),
                false => index.write_all_at(&[byte], offset),
            }
        });
        match written {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            written => written.map_err(DbError::io("write", path)),
        }
    }
}
