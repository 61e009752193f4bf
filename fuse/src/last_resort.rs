//! Makes the kernel end the connection if the daemon and its guard are killed at once.
//!
//! A dying process closes its descriptors in the order of their numbers, and releases their files
//! only after the last close (`exit_files` and `exit_task_work` in kernel/exit.c). The close of a
//! dirty file in the daemon's own mount waits for the daemon. So `/dev/fuse` would never be
//! released, and the processes would hang for ever.
//!
//! The daemon therefore *parks* a copy of `/dev/fuse` in a message to a Unix socket, together with
//! that socket itself. Once both descriptors are closed, the socket is garbage. A thread of the
//! kernel collects it when any process on the machine next closes a Unix socket (`unix_gc` in
//! net/unix/garbage.c). That releases `/dev/fuse`, and all requests fail.
//!
//! Both descriptors must have lower numbers than every descriptor in the mount. A daemon that has
//! mapped a dirty file of its mount still hangs, because it waits before its first close.

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, IntoRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixDatagram;

use parking_lot::Mutex;
use rustix::event::{EventfdFlags, eventfd};
use rustix::net::{RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags};

/// `fusermount3` is started with sockets and pipes, which take numbers before the device does.
const RESERVED_COUNT: usize = 8;

static RESERVED: Mutex<Vec<OwnedFd>> = Mutex::new(Vec::new());

/// Keeps the lowest numbers of descriptors for the next mount. Call it before anything is opened.
pub(crate) fn reserve_descriptors() {
    *RESERVED.lock() = (0..RESERVED_COUNT).filter_map(|_| filler().ok()).collect();
}

/// Frees the reserved numbers, and returns whether there were any.
pub(crate) fn free_reserved() -> bool {
    !std::mem::take(&mut *RESERVED.lock()).is_empty()
}

/// Makes the kernel end the connections of killed daemons now, and not at some later time.
pub fn end_dead_connections() {
    drop(UnixDatagram::unbound());
}

/// The socket with the parked device. It is never closed, so that its number stays taken.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Parked(BorrowedFd<'static>);

impl Parked {
    /// Parks the device, and takes all free numbers below it for good.
    pub(crate) fn new(device: BorrowedFd<'_>) -> io::Result<Parked> {
        let (socket, sender) = UnixDatagram::pair()?;
        send_files(sender.as_fd(), &[0], &[device, socket.as_fd()])?;
        drop(sender);
        // SAFETY: the descriptor is never closed.
        let parked = Parked(unsafe { BorrowedFd::borrow_raw(socket.into_raw_fd()) });
        let highest: RawFd = device.as_raw_fd().max(parked.0.as_raw_fd());
        while let Some(low) = filler().ok().filter(|fd| fd.as_raw_fd() < highest) {
            std::mem::forget(low);
        }
        Ok(parked)
    }

    /// Drops the parked copy, so that the last close of the device ends the connection at once.
    /// This only makes a system call.
    pub(crate) fn discard(self) {
        // It fails if the message is gone already.
        let _ = rustix::net::recv(self.0, &mut [0], RecvFlags::DONTWAIT);
    }
}

fn filler() -> io::Result<OwnedFd> {
    Ok(eventfd(0, EventfdFlags::CLOEXEC)?)
}

/// Sends a message with up to two descriptors (`SCM_RIGHTS` in unix(7)). Does not wait.
fn send_files(socket: BorrowedFd<'_>, message: &[u8], files: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut room = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut control = SendAncillaryBuffer::new(&mut room);
    assert!(control.push(SendAncillaryMessage::ScmRights(files)));
    let how = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
    rustix::net::sendmsg(socket, &[IoSlice::new(message)], &mut control, how)?;
    Ok(())
}
