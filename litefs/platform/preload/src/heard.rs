//! Remembers the locks of this process under which the mount must hear each write to a WAL.
//!
//! An entry may outlast its lock, after a `fork` or a close without an unlock. That costs only time.

use core::ffi::c_int;
use core::sync::atomic::{AtomicBool, Ordering::SeqCst};

use crate::descriptors::Descriptors;

/// The state of one process.
pub(crate) struct Heard {
    /// A mount may give this process WALs whose writes it does not see.
    has_passthrough: AtomicBool,
    descriptors: Descriptors,
}

pub(crate) static HEARD: Heard = Heard::new();

impl Heard {
    pub(crate) const fn new() -> Heard {
        Heard {
            has_passthrough: AtomicBool::new(false),
            descriptors: Descriptors::new(),
        }
    }

    pub(crate) fn note_passthrough(&self) {
        self.has_passthrough.store(true, SeqCst);
    }

    pub(crate) fn has_passthrough(&self) -> bool {
        self.has_passthrough.load(SeqCst)
    }

    /// Notes whether a descriptor has such a lock.
    pub(crate) fn set(&self, fd: c_int, is_heard: bool) {
        self.descriptors.set(fd, is_heard);
    }

    /// Returns whether the process has such a lock. Each of its writes asks this.
    pub(crate) fn is_any(&self) -> bool {
        self.descriptors.is_any()
    }
}
