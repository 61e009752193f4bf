//! Which byte is which lock, and record locks that belong to an open file and not to the process.
//!
//! | file | bytes | lock | holder |
//! |---|---|---|---|
//! | database | 0x40000000 | PENDING | a writer that waits for readers to leave |
//! | database | +1 | RESERVED | the writer of a rollback mode |
//! | database | +2, 510 long | SHARED | read: in a transaction (WAL: always); write: EXCLUSIVE |
//! | `-shm` | 120 | WRITE | the writer |
//! | `-shm` | 121 | CKPT | the checkpointer |
//! | `-shm` | 122 | RECOVER | the connection that rebuilds the wal-index |
//! | `-shm` | 123..=127 | READ 0 to 4 | read: a reader at that read mark; write: to move it |
//! | `-shm` | 128 | DMS | read: every connection; without any, the next truncates the file |
//! | `-lock` | 72 | HALT | a replica that borrows the right to write |
//!
//! SQLite takes POSIX locks. The daemon takes open-file-description locks, which conflict with
//! those but belong to the descriptor: closing another descriptor of the file does not drop them,
//! and two of our own descriptors do conflict. Source: `os_unix.c`, `wal.c`; fcntl(2); LiteFS for
//! HALT.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

/// Bytes of a file that one lock covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct LockRange {
    /// First byte.
    pub start: u64,
    /// Bytes covered, never 0.
    pub len: u64,
}

impl LockRange {
    const fn byte(start: u64) -> LockRange {
        LockRange { start, len: 1 }
    }

    /// Returns the byte after the last.
    #[must_use]
    pub const fn end(self) -> u64 {
        self.start + self.len
    }
}

/// Locks in the database file.
pub mod db {
    use super::LockRange;

    /// Keeps new readers out while a writer waits for those there are.
    pub const PENDING: LockRange = LockRange::byte(0x4000_0000);
    /// The one writer of a rollback mode, before it writes to the database.
    pub const RESERVED: LockRange = LockRange::byte(0x4000_0001);
    /// Readers share it; a writer excludes them by it.
    pub const SHARED: LockRange = LockRange {
        start: 0x4000_0002,
        len: 510,
    };
}

/// Locks in the `-shm` file.
pub mod shm {
    use super::LockRange;

    /// The writer.
    pub const WRITE: LockRange = LockRange::byte(120);
    /// The checkpointer.
    pub const CKPT: LockRange = LockRange::byte(121);
    /// Held by the connection that rebuilds the wal-index.
    pub const RECOVER: LockRange = LockRange::byte(122);
    /// The dead man's switch: held shared by all that use the file.
    pub const DMS: LockRange = LockRange::byte(128);
    /// Readers at each read mark; those at mark 0 ignore the log.
    pub const READ: [LockRange; 5] = [
        LockRange::byte(123),
        LockRange::byte(124),
        LockRange::byte(125),
        LockRange::byte(126),
        LockRange::byte(127),
    ];
    /// WRITE, CKPT, RECOVER and all READ: recovery holds these to exclude all other connections.
    pub const ALL_BUT_DMS: LockRange = LockRange { start: 120, len: 8 };

    const _: () = assert!(READ[4].end() == DMS.start && ALL_BUT_DMS.end() == DMS.start);
}

/// The one lock of a database's `-lock` file.
pub const HALT: LockRange = LockRange::byte(72);

/// How a range is held.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum LockKind {
    /// Many may hold it, and no writer.
    Read,
    /// One holds it alone.
    Write,
}

/// Record locks of one open file.
///
/// None of the calls but `write` and `wait_write` wait. Taking a range again in the other kind
/// converts it, and a refused conversion leaves it as it was. Locks go when the last duplicate of
/// the descriptor is closed; a write lock needs it writable, a read lock readable.
#[derive(Debug, Clone, Copy)]
pub struct OfdLocks<'fd> {
    fd: BorrowedFd<'fd>,
}

impl<'fd> OfdLocks<'fd> {
    /// Wraps an open file.
    #[must_use]
    pub const fn new(fd: BorrowedFd<'fd>) -> OfdLocks<'fd> {
        OfdLocks { fd }
    }

    /// Takes a range shared; `false` if another owner holds part of it exclusively.
    /// # Errors
    /// Any error of fcntl(2) except a conflict.
    pub fn try_read(&self, range: LockRange) -> io::Result<bool> {
        self.set(libc::F_RDLCK, range)
    }

    /// Takes a range exclusively; `false` if another owner holds part of it.
    /// # Errors
    /// Any error of fcntl(2) except a conflict.
    pub fn try_write(&self, range: LockRange) -> io::Result<bool> {
        self.set(libc::F_WRLCK, range)
    }

    /// Takes a range exclusively, waiting for it until a moment; `false` if another owner still
    /// holds part of it.
    ///
    /// The kernel wakes the waiter when the holder unlocks. Polling finds the short pauses of a
    /// busy writer only by chance. With 20 us between transactions of 0.1 s, on a busy machine,
    /// polling took up to 10 s.
    /// # Errors
    /// Any error of fcntl(2) or timer_create(2).
    pub fn wait_write(&self, range: LockRange, until: Instant) -> io::Result<bool> {
        if self.try_write(range)? {
            return Ok(true);
        }
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Ok(false);
        }
        let lock = flock(libc::F_WRLCK, range)?;
        let _alarm = Alarm::after(left)?;
        loop {
            // SAFETY: the descriptor is open while borrowed, and `lock` is a valid flock that
            // outlives the call.
            let done =
                unsafe { libc::fcntl(self.fd.as_raw_fd(), libc::F_OFD_SETLKW, &raw const lock) };
            if done != -1 {
                return Ok(true);
            }
            let error = io::Error::last_os_error();
            if error.raw_os_error() != Some(libc::EINTR) {
                return Err(error);
            }
            if Instant::now() >= until {
                return Ok(false);
            }
        }
    }

    /// Gives a range back; one that is not held is no error.
    /// # Errors
    /// Any error of fcntl(2).
    pub fn unlock(&self, range: LockRange) -> io::Result<()> {
        self.set(libc::F_UNLCK, range).map(drop)
    }

    /// Tells whether, and how, another owner holds part of a range that keeps us from taking it in
    /// `wanted`.
    /// # Errors
    /// Any error of fcntl(2).
    pub fn conflict(&self, wanted: LockKind, range: LockRange) -> io::Result<Option<LockKind>> {
        let kind = match wanted {
            LockKind::Read => libc::F_RDLCK,
            LockKind::Write => libc::F_WRLCK,
        };
        let mut lock = flock(kind, range)?;
        // SAFETY: the descriptor is open while borrowed, and `lock` is a valid flock that outlives
        // the call.
        if unsafe { libc::fcntl(self.fd.as_raw_fd(), libc::F_OFD_GETLK, &raw mut lock) } == -1 {
            return Err(io::Error::last_os_error());
        }
        Ok(match i32::from(lock.l_type) {
            libc::F_UNLCK => None,
            libc::F_RDLCK => Some(LockKind::Read),
            _ => Some(LockKind::Write),
        })
    }

    /// Takes a range exclusively, and waits for it as long as that takes.
    /// # Errors
    /// Any error of fcntl(2).
    pub fn write(&self, range: LockRange) -> io::Result<()> {
        self.set_by(libc::F_OFD_SETLKW, libc::F_WRLCK, range)
            .map(drop)
    }

    fn set(&self, kind: libc::c_int, range: LockRange) -> io::Result<bool> {
        self.set_by(libc::F_OFD_SETLK, kind, range)
    }

    fn set_by(&self, how: libc::c_int, kind: libc::c_int, range: LockRange) -> io::Result<bool> {
        let lock = flock(kind, range)?;
        loop {
            // SAFETY: the descriptor is open while borrowed, and `lock` is a valid flock that
            // outlives the call.
            let done = unsafe { libc::fcntl(self.fd.as_raw_fd(), how, &raw const lock) };
            if done != -1 {
                return Ok(true);
            }
            let error = io::Error::last_os_error();
            match error.raw_os_error() {
                Some(libc::EAGAIN | libc::EACCES) => return Ok(false),
                Some(libc::EINTR) => {}
                _ => return Err(error),
            }
        }
    }
}

/// Interrupts what this thread waits for in the kernel, from a moment on, until dropped.
struct Alarm(libc::timer_t);

impl Alarm {
    /// Again and again, for the first signal may come just before the thread begins to wait.
    const AGAIN_NS: i64 = 1_000_000;

    fn after(time: Duration) -> io::Result<Alarm> {
        extern "C" fn nothing(_: libc::c_int) {}
        static HANDLED: OnceLock<bool> = OnceLock::new();
        let signal = libc::SIGRTMIN() + 5;
        let is_handled = HANDLED.get_or_init(|| {
            // SAFETY: sigaction is a C struct for which all zeroes is a value; without SA_RESTART a
            // call that waits ends.
            let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
            action.sa_sigaction = nothing as extern "C" fn(libc::c_int) as usize;
            // SAFETY: the handler does nothing, and the struct outlives the call.
            unsafe { libc::sigaction(signal, &raw const action, std::ptr::null_mut()) == 0 }
        });
        if !is_handled {
            return Err(io::Error::other("no signal can be handled"));
        }
        // SAFETY: as above, and `timer` is written by the call.
        let mut event: libc::sigevent = unsafe { std::mem::zeroed() };
        event.sigev_notify = libc::SIGEV_THREAD_ID;
        event.sigev_signo = signal;
        event.sigev_notify_thread_id = rustix::thread::gettid().as_raw_nonzero().get();
        let mut timer: libc::timer_t = std::ptr::null_mut();
        // SAFETY: both structs outlive the call.
        let made =
            unsafe { libc::timer_create(libc::CLOCK_MONOTONIC, &raw mut event, &raw mut timer) };
        if made == -1 {
            return Err(io::Error::last_os_error());
        }
        let alarm = Alarm(timer);
        let when = libc::itimerspec {
            it_interval: libc::timespec {
                tv_sec: 0,
                tv_nsec: Self::AGAIN_NS,
            },
            it_value: libc::timespec {
                tv_sec: libc::time_t::try_from(time.as_secs()).unwrap_or(libc::time_t::MAX),
                tv_nsec: libc::c_long::from(time.subsec_nanos()).max(1),
            },
        };
        // SAFETY: the timer is ours, and the struct outlives the call.
        match unsafe { libc::timer_settime(alarm.0, 0, &raw const when, std::ptr::null_mut()) } {
            -1 => Err(io::Error::last_os_error()),
            _ => Ok(alarm),
        }
    }
}

impl Drop for Alarm {
    fn drop(&mut self) {
        // SAFETY: the timer is ours, and is not used after this.
        unsafe { libc::timer_delete(self.0) };
    }
}

fn flock(kind: libc::c_int, range: LockRange) -> io::Result<libc::flock> {
    let invalid = |e| io::Error::new(io::ErrorKind::InvalidInput, e);
    // SAFETY: flock is a C struct of integers, for which all zeroes is a value; F_OFD_* wants l_pid
    // to be 0.
    let mut lock: libc::flock = unsafe { std::mem::zeroed() };
    lock.l_type = libc::c_short::try_from(kind).map_err(invalid)?;
    lock.l_whence = libc::c_short::try_from(libc::SEEK_SET).map_err(invalid)?;
    lock.l_start = libc::off_t::try_from(range.start).map_err(invalid)?;
    lock.l_len = libc::off_t::try_from(range.len).map_err(invalid)?;
    Ok(lock)
}

#[cfg(test)]
#[path = "locks_tests.rs"]
mod tests;
