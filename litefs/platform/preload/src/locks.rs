//! Decides what happens at a lock of SQLite. It does no I/O of its own.
//!
//! Before a write lock, the library asks the mount, which may wait or refuse. Every lock is still
//! the kernel's to grant.
//!
//! | lock | the library |
//! |---|---|
//! | the first on an open database | introduces its process, which then gets the WAL by passthrough |
//! | a WAL's write lock, with the quiet mark (`db::programs::quiet_mark`) | tells nothing |
//! | that lock without the mark | asks, and relays the writes until the unlock |
//! | an exclusive one on the database | relays too: `locking_mode=EXCLUSIVE` takes no write lock |
//! | a rollback journal's write lock | asks |

use core::ffi::{c_int, c_short};

use crate::heard::Heard;
use crate::sys::Errno;

pub(crate) const F_SETLK: c_int = 6;
pub(crate) const F_RDLCK: c_short = 0;
pub(crate) const F_WRLCK: c_short = 1;
pub(crate) const F_UNLCK: c_short = 2;
const SEEK_SET: c_short = 0;

/// The writer's byte in a wal-index (os_unix.c).
pub(crate) const WRITE: i64 = 120;
/// The value of that byte while the mount needs to hear of no writer.
const QUIET: u8 = b'q';
/// The byte of a database that keeps new readers out. SQLite releases it with each write lock.
pub(crate) const PENDING: i64 = 0x4000_0000;
/// The writer's byte in a database with a rollback journal (os.h).
const RESERVED: i64 = 0x4000_0001;
/// The bytes that all connections to a database share.
pub(crate) const SHARED: i64 = 0x4000_0002;
const SHARED_LEN: i64 = 510;

/// `struct flock` of asm-generic/fcntl.h.
#[derive(Debug, Clone, Copy)]
#[repr(C)]
pub(crate) struct Flock {
    pub(crate) kind: c_short,
    whence: c_short,
    pub(crate) start: i64,
    pub(crate) len: i64,
    /// SQLite does not initialise it.
    pid: core::mem::MaybeUninit<c_int>,
}

#[cfg(test)]
impl Flock {
    pub(crate) const fn new(kind: c_short, start: i64, len: i64) -> Flock {
        let (whence, pid) = (SEEK_SET, core::mem::MaybeUninit::zeroed());
        Flock {
            kind,
            whence,
            start,
            len,
            pid,
        }
    }
}

/// A file on which a program sets a lock.
pub(crate) trait LockedFile {
    fn number(&self) -> c_int;
    fn read_byte(&self, offset: usize) -> Option<u8>;
    /// Tells the mount of a shared lock, once for each open file. Returns whether the process may
    /// get the WAL by passthrough.
    fn introduce(&self, lock: Flock) -> bool;
    /// Asks the kernel for the lock.
    fn lock(&self, lock: Flock) -> Result<(), Errno>;
    /// Tells the mount of the lock. It succeeds if the mount expects the kernel to grant the lock.
    fn tell(&self, lock: Flock) -> Result<usize, Errno>;
}

/// Handles `F_SETLK`. Returns nothing if the call is to go on as it is.
pub(crate) fn set(file: &impl LockedFile, lock: Flock, heard: &Heard) -> Option<Result<(), Errno>> {
    let introduce = || {
        let has_passthrough = file.introduce(Flock {
            kind: F_RDLCK,
            ..lock
        });
        has_passthrough.then(|| heard.note_passthrough())
    };
    let result = match (lock.whence, lock.kind, lock.start, lock.len) {
        (SEEK_SET, F_WRLCK, RESERVED, 1) => return Some(ask_and_lock(file, lock).map(drop)),
        (SEEK_SET, F_WRLCK, WRITE, 1) if heard.has_passthrough() => lock_wal(file, lock),
        (SEEK_SET, F_WRLCK, WRITE, 1) => ask_and_lock(file, lock).map(|_| false),
        (SEEK_SET, F_WRLCK, SHARED, SHARED_LEN) => {
            introduce()?;
            file.lock(lock).map(|()| true)
        }
        (SEEK_SET, F_RDLCK, SHARED, SHARED_LEN) => {
            introduce();
            heard.set(file.number(), false);
            return None;
        }
        (SEEK_SET, F_UNLCK, WRITE, 1) | (SEEK_SET, F_UNLCK, 0, 0) => {
            heard.set(file.number(), false);
            return None;
        }
        _ => return None,
    };
    Some(result.map(|is_heard| heard.set(file.number(), is_heard)))
}

/// Takes a WAL's write lock. Returns whether the mount must hear the writes under it.
///
/// Only a mark that is read under the lock counts (INV-QUIET-1). The first look spares a replica a
/// refused lock, which the node would take for a program without the library.
fn lock_wal(file: &impl LockedFile, lock: Flock) -> Result<bool, Errno> {
    #[expect(clippy::cast_possible_truncation, reason = "a small constant")]
    let is_quiet = || file.read_byte(WRITE as usize) == Some(QUIET);
    if is_quiet() && file.lock(lock).is_ok() {
        if is_quiet() {
            return Ok(false);
        }
        file.lock(Flock {
            kind: F_UNLCK,
            ..lock
        })?;
    }
    ask_and_lock(file, lock).map(|is_in_mount| is_in_mount && !is_quiet())
}

/// Returns whether the file may be in a mount of litefs.
fn ask_and_lock(file: &impl LockedFile, lock: Flock) -> Result<bool, Errno> {
    let attempt = || match file.tell(lock) {
        Err(Errno::AGAIN) => (false, Err(Errno::AGAIN)),
        told => {
            let is_in_mount = !told.is_err_and(Errno::is_unknown_request);
            (told.is_ok(), file.lock(lock).map(|()| is_in_mount))
        }
    };
    match attempt() {
        // A loan may end between the mount's response and the lock.
        (true, Err(Errno::AGAIN)) => attempt().1,
        (_, result) => result,
    }
}

#[cfg(test)]
mod tests;
