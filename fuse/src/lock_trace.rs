//! Tells the daemon of refused locks while all locks stay in the kernel (adr/0021).
//!
//! The kernel passes each `fcntl` lock to the tracepoint `filelock:posix_lock_inode` (fs/locks.c).
//! A perf event on each processor takes those that pass a filter, and writes them into a ring
//! (perf_event_open(2)). Other locks wake no thread. The events cover all processes of the machine,
//! so they need `CAP_PERFMON` or `CAP_SYS_ADMIN` in the first user namespace.

mod format;
mod ring;

use std::fs::File;
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd};
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::fs::{MemfdFlags, major, memfd_create, minor};

use self::format::Format;
pub use self::format::TracedLock;
use self::ring::Ring;

/// The bits of a minor number in the kernel's own `dev_t` (include/linux/kdev_t.h).
const MINOR_BITS: u32 = 20;

/// Proof that this process can trace locks on this kernel.
#[derive(Debug)]
pub struct LockTracing {
    format: Format,
    /// Closing a tracepoint's last event waits for an RCU grace period. A process that ends closes
    /// its oldest descriptors last, so this one delays neither the mount's guard nor a peer.
    _anchor: Ring,
}

/// The refused locks of one file system.
#[derive(Debug)]
pub struct LockTrace {
    tracing: Arc<LockTracing>,
    rings: Vec<Ring>,
    /// Held while the rings are read. A leaf lock.
    reading: Mutex<()>,
}

impl LockTracing {
    /// Has a lock refused on a file in memory, and looks whether the kernel reports it.
    ///
    /// # Errors
    /// The kernel or the rights of this process do not allow it. The text says which.
    pub fn probe() -> io::Result<Arc<LockTracing>> {
        let format = Format::of_this_kernel()?;
        let file = File::from(memfd_create("lock", MemfdFlags::CLOEXEC)?);
        let again = File::create(format!("/proc/thread-self/fd/{}", file.as_raw_fd()))?;
        let meta = file.metadata()?;
        let device = major(meta.dev()) << MINOR_BITS | minor(meta.dev());
        let mut rings = Ring::on_all_processors(format.id, &filter(device, 1))?;
        let is_refused = try_lock(&file) && !try_lock(&again);
        let mut is_seen = false;
        for ring in &rings {
            ring.read(|sample| is_seen |= format.parse(sample).is_some_and(|it| it.is_refused));
        }
        match rings.drain(..).next() {
            Some(anchor) if is_refused && is_seen => {
                anchor.disable()?;
                Ok(Arc::new(LockTracing {
                    format,
                    _anchor: anchor,
                }))
            }
            _ => Err(io::Error::other("the kernel did not report a refused lock")),
        }
    }

    /// Traces the refused locks of a FUSE connection, and all its locks that begin at the byte
    /// `also`.
    ///
    /// # Errors
    /// The process has no descriptors or no lockable memory left.
    pub fn trace(self: &Arc<Self>, connection: u32, also: u64) -> io::Result<LockTrace> {
        // A connection's number is the minor number of its device, whose major number is 0.
        let rings = Ring::on_all_processors(self.format.id, &filter(connection, also))?;
        Ok(LockTrace {
            tracing: self.clone(),
            rings,
            reading: Mutex::default(),
        })
    }
}

impl LockTrace {
    /// Returns descriptors that become readable with each traced lock.
    pub fn descriptors(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.rings.iter().map(Ring::as_fd)
    }

    /// Returns the locks since the last call, without a system call. A full ring drops later ones.
    pub fn take(&self) -> Vec<TracedLock> {
        let (_reading, mut locks) = (self.reading.lock(), Vec::new());
        for ring in &self.rings {
            ring.read(|sample| locks.extend(self.tracing.format.parse(sample)));
        }
        locks
    }
}

/// The kernel stops at the first test that decides, so the common case comes first.
fn filter(device: u32, also: u64) -> String {
    let refused = -libc::EAGAIN;
    format!("(ret == {refused} || fl_start == {also}) && s_dev == {device}")
}

/// Locks the first byte for this open file, and returns whether that was granted.
fn try_lock(file: &File) -> bool {
    let lock = libc::flock {
        l_type: 1, // F_WRLCK
        l_whence: 0,
        l_start: 0,
        l_len: 1,
        l_pid: 0,
    };
    // SAFETY: the descriptor is open, and `lock` outlives the call.
    unsafe { libc::fcntl(file.as_raw_fd(), libc::F_OFD_SETLK, &raw const lock) == 0 }
}
