//! Decides what happens at a lock of SQLite. It does no I/O of its own.
//!
//! Before a write lock, the library asks the mount, which may wait or refuse. Every lock is still
//! the kernel's to grant.

use core::ffi::{c_int, c_short};

use crate::sys::Errno;

pub(crate) const F_SETLK: c_int = 6;
const F_RDLCK: c_short = 0;
pub(crate) const F_WRLCK: c_short = 1;
const SEEK_SET: c_short = 0;

/// SQLite's bytes in a wal-index (os_unix.c): the writer's, and each connection's.
const WRITE: i64 = 120;
const DMS: i64 = 128;
/// The writer's byte in a database with a rollback journal.
const RESERVED: i64 = 0x4000_0001;

/// `struct flock` of asm-generic/fcntl.h.
#[derive(Debug, Clone, Copy)]
#[repr(C)]
pub(crate) struct Flock {
    pub(crate) kind: c_short,
    whence: c_short,
    pub(crate) start: i64,
    len: i64,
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
    /// Asks the kernel for the lock.
    fn lock(&self, lock: Flock) -> Result<(), Errno>;
    /// Tells the mount of the lock. It succeeds if the mount expects the kernel to grant the lock.
    fn tell(&self, lock: Flock) -> Result<usize, Errno>;
}

/// Handles `F_SETLK`. Returns nothing if the call is to go on as it is.
pub(crate) fn set(file: &impl LockedFile, lock: Flock) -> Option<Result<(), Errno>> {
    match (lock.whence, lock.kind, lock.start, lock.len) {
        (SEEK_SET, F_WRLCK, WRITE | RESERVED, 1) => return Some(ask_and_lock(file, lock)),
        // So the node learns which programs have the library.
        (SEEK_SET, F_RDLCK, DMS, 1) => _ = file.tell(lock),
        _ => {}
    }
    None
}

fn ask_and_lock(file: &impl LockedFile, lock: Flock) -> Result<(), Errno> {
    let attempt = || match file.tell(lock) {
        Err(Errno::AGAIN) => (false, Err(Errno::AGAIN)),
        told => (told.is_ok(), file.lock(lock)),
    };
    match attempt() {
        // A loan may end between the mount's response and the lock.
        (true, Err(Errno::AGAIN)) => attempt().1,
        (_, result) => result,
    }
}

#[cfg(test)]
mod tests;
