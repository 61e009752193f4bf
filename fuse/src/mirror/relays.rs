//! Writes that a library in the program hands over by an `ioctl` ([`Serve::Relayable`]).
//!
//! An open file cannot change how the kernel serves it. With relays, a program writes by
//! passthrough, and the volume still sees the writes that it must.
//!
//! [`Serve::Relayable`]: crate::Serve::Relayable

use std::path::Path;

use fuser::{Errno, FileHandle};

use super::closes::process_of;
use super::sys::Res;
use super::{Shared, handles};
use crate::inode::{Node, Teller};
use crate::notify::Invalidator;
use crate::volume::{Caller, Library, Volume};

/// `_IOW('l', 0xf6, ...)` without its length. The argument is an offset of eight bytes, and then the
/// bytes to write. The result is the number of written bytes.
const RELAY: u32 = 0x4000_6cf6;
/// The bits of a request's number that have the length of its argument (asm-generic/ioctl.h).
const LEN_BITS: u32 = 0x3fff << 16;

/// Returns whether an `ioctl` is a relay that its handle may make.
pub(super) fn is_relay(command: u32, handle: FileHandle) -> bool {
    command & !LEN_BITS == RELAY && handles::takes_relays(handle)
}

/// Makes a relayed write.
pub(super) fn write<V: Volume>(
    shared: &Shared<V>,
    node: &Node,
    argument: &[u8],
    caller: Caller,
) -> Res<i32> {
    let (offset, data) = argument.split_first_chunk().ok_or(Errno::EIO)?;
    let offset = u64::try_from(i64::from_ne_bytes(*offset)).map_err(|_| Errno::EFBIG)?;
    if data.is_empty() {
        return Ok(0);
    }
    let written = shared.write(node, offset, data, caller);
    // The kernel does not know that the file may have grown.
    shared.kernel.forget_attributes(node.ino);
    // After these errors the library would take the file for one outside the mount, and write it.
    let unknown_request = [libc::ENOTTY, libc::EINVAL, libc::ENOSYS, libc::EOPNOTSUPP];
    match written {
        Err(error) if unknown_request.contains(&error.code()) => Err(Errno::EIO),
        written => written.map(u32::cast_signed),
    }
}

/// Notes that a thread's process has the library, until the handle is released. SQLite closes its
/// files at an `exec`, so the next program of that process is unknown again.
pub(super) fn note_teller(node: &Node, handle: FileHandle, thread: u32, library: Library) {
    // The node sees no process of another PID namespace.
    if thread == 0 {
        return;
    }
    let teller = Teller {
        handle: handle.0,
        thread,
        process: process_of(thread),
        library,
    };
    let tellers = &mut node.open.lock().tellers;
    tellers.retain(|other| other.handle != handle.0);
    tellers.push(teller);
}

impl Invalidator {
    /// Returns what the library in a thread's process has [told](crate::LockRequest::told_on) with a
    /// shared lock on a file, through a handle that is still open.
    #[must_use]
    pub fn library_of(&self, path: &Path, thread: u32) -> Library {
        let tellers = (self.node(path)).map_or_else(Vec::new, |it| it.open.lock().tellers.clone());
        let of_process = || {
            let process = tellers.first().map(|_| process_of(thread))?;
            tellers.iter().find(|teller| teller.process == process)
        };
        let teller = (tellers.iter().find(|teller| teller.thread == thread)).or_else(of_process);
        teller.map(|teller| teller.library).unwrap_or_default()
    }
}
