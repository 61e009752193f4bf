//! The requests to the mount. Each is an `ioctl` on a descriptor of the program, so the library
//! needs no address. Other file systems refuse them with `ENOTTY`.

use core::ffi::c_int;

use crate::locks::{F_SETLK, F_WRLCK, Flock, LockedFile};
use crate::next;
use crate::sys::{Call, Errno};

/// `Told` in fuse/src/mirror/locks.rs: a byte, whether its lock is exclusive, and the descriptor.
type Told = [u32; 3];
const TELL: usize = request(0xf5, size_of::<Told>());

/// Returns `_IOW('l', number, len)` of asm-generic/ioctl.h.
const fn request(number: usize, len: usize) -> usize {
    1 << 30 | len << 16 | (b'l' as usize) << 8 | number
}

/// An open file of the program.
pub(crate) struct Descriptor(pub(crate) c_int);

impl LockedFile for Descriptor {
    fn lock(&self, lock: Flock) -> Result<(), Errno> {
        // SAFETY: this command reads a lock.
        match unsafe { next::fcntl(self.0, F_SETLK, &raw const lock as usize) } {
            0 => Ok(()),
            _ => Err(next::errno()),
        }
    }

    fn tell(&self, lock: Flock) -> Result<usize, Errno> {
        let byte = lock.start.try_into().unwrap_or(u32::MAX);
        let told: Told = [byte, (lock.kind == F_WRLCK).into(), self.0.cast_unsigned()];
        // SAFETY: the request reads `told`.
        unsafe { Call::IOCTL.on(self.0, [TELL, &raw const told as usize, 0]) }
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd as _;

    use super::*;

    #[test]
    fn the_request_has_the_number_that_all_releases_of_the_mount_know() {
        assert_eq!(TELL, 0x400c_6cf5);
    }

    #[test]
    fn another_file_system_refuses_the_request_and_grants_the_lock() {
        let file = tempfile::tempfile().unwrap();
        let (file, lock) = (Descriptor(file.as_raw_fd()), Flock::new(F_WRLCK, 120, 1));
        assert_eq!(file.tell(lock), Err(Errno(libc::ENOTTY)));
        assert_eq!(file.lock(lock), Ok(()));
        assert_eq!(Descriptor(-1).lock(lock), Err(Errno(libc::EBADF)));
    }
}
