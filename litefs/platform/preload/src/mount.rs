//! The requests to the mount. Each is an `ioctl` on a descriptor of the program, so the library
//! needs no address. Other file systems refuse them with `ENOTTY`.

use core::ffi::c_int;
use core::mem::MaybeUninit;

use crate::locks::{F_SETLK, F_WRLCK, Flock, LockedFile};
use crate::next;
use crate::sys::{Call, Errno};
use crate::terms::{self, TELLS, Terms, WAITS};

/// `Told` in fuse/src/mirror/locks.rs: a byte, flags, and the descriptor.
type Told = [u32; 3];
const EXCLUSIVE: u32 = 1;
const RELAYS: u32 = 2;
const CALLS_WAIT: u32 = 4;
const TELL: usize = request(0xf5, size_of::<Told>());
/// `_IOR('l', 0xfa, Terms)`.
const TERMS: usize = 0x8100_6cfa;

/// The argument of `RELAY` in fuse/src/mirror/relays.rs. The request's number has its length.
#[repr(C)]
struct Relay {
    offset: u64,
    data: [MaybeUninit<u8>; RELAY_LEN],
}
const RELAY_NO: usize = 0xf6;
/// The usual size of a page. The mount takes a power of two for no frame header (`may_commit`).
const RELAY_LEN: usize = 4096;

const F_SETSIG: usize = 10;
const F_GETSIG: usize = 11;
/// The mount's response is kept as the signal of the open file, and so ends with that. No signal is
/// sent without `O_ASYNC` or a lease (fcntl(2)). These are SIGURG and SIGWINCH, which do nothing by
/// default.
const WITH_PASSTHROUGH: usize = 23;
const WITHOUT_PASSTHROUGH: usize = 28;

/// Returns `_IOW('l', number, len)` of asm-generic/ioctl.h.
const fn request(number: usize, len: usize) -> usize {
    1 << 30 | len << 16 | (b'l' as usize) << 8 | number
}

/// An open file of the program.
pub(crate) struct Descriptor(pub(crate) c_int);

impl Descriptor {
    /// Asks for this process's terms. Returns nothing for a file outside the mount.
    pub(crate) fn terms(&self) -> Option<Terms> {
        let mut terms = Terms::NONE;
        // SAFETY: the request writes `terms`, for which any bytes are valid.
        let asked = unsafe { Call::IOCTL.on(self.0, [TERMS, &raw mut terms as usize]) };
        asked.is_ok().then_some(terms)
    }

    /// Has the mount write the first bytes of `data`. Returns their number.
    #[inline(never)]
    pub(crate) fn relay(&self, data: &[u8], offset: u64) -> Result<usize, Errno> {
        let mut relay = Relay {
            offset,
            data: [MaybeUninit::uninit(); RELAY_LEN],
        };
        for (to, from) in relay.data.iter_mut().zip(data) {
            to.write(*from);
        }
        let request = request(RELAY_NO, size_of::<u64>() + data.len().min(RELAY_LEN));
        // SAFETY: the request reads the offset and the copied bytes.
        unsafe { Call::IOCTL.on(self.0, [request, &raw const relay as usize, 0]) }
    }

    /// Returns whether the file may take relays, by a relay without bytes.
    pub(crate) fn takes_relays(&self) -> bool {
        let (request, offset) = (request(RELAY_NO, size_of::<u64>()), 0_u64);
        // SAFETY: the request reads the offset.
        let result = unsafe { Call::IOCTL.on(self.0, [request, &raw const offset as usize, 0]) };
        !result.is_err_and(Errno::is_unknown_request)
    }
}

impl LockedFile for Descriptor {
    fn number(&self) -> c_int {
        self.0
    }

    fn read_byte(&self, offset: usize) -> Option<u8> {
        let mut byte = 0_u8;
        // SAFETY: the call fills `byte`.
        let len = unsafe { Call::PREAD.on(self.0, [&raw mut byte as usize, 1, offset]) };
        (len == Ok(1)).then_some(byte)
    }

    fn introduce(&self, lock: Flock) -> bool {
        // SAFETY: these commands take no pointer.
        let signal = |command, value| unsafe { Call::FCNTL.on(self.0, [command, value, 0]) };
        let kept = signal(F_GETSIG, 0);
        if let Ok(kept @ (WITH_PASSTHROUGH | WITHOUT_PASSTHROUGH)) = kept {
            return kept == WITH_PASSTHROUGH;
        }
        let has_passthrough = self.tell(lock) == Ok(1);
        if kept == Ok(0) {
            let value = if has_passthrough {
                WITH_PASSTHROUGH
            } else {
                WITHOUT_PASSTHROUGH
            };
            // After a failure, the next lock asks again.
            let _ = signal(F_SETSIG, value);
        }
        has_passthrough
    }

    fn lock(&self, lock: Flock) -> Result<(), Errno> {
        // SAFETY: this command reads a lock.
        match unsafe { next::fcntl(self.0, F_SETLK, &raw const lock as usize) } {
            0 => Ok(()),
            _ => Err(next::errno()),
        }
    }

    fn tell(&self, lock: Flock) -> Result<usize, Errno> {
        let byte = lock.start.try_into().unwrap_or(u32::MAX);
        let flag = |is_set: bool, flag| if is_set { flag } else { 0 };
        let flags = flag(lock.kind == F_WRLCK, EXCLUSIVE)
            | flag(terms::known().is_none_or(|it| it.has(TELLS)), RELAYS)
            | flag(terms::known().is_some_and(|it| it.has(WAITS)), CALLS_WAIT);
        let told: Told = [byte, flags, self.0.cast_unsigned()];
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
    fn the_response_to_an_introduction_is_kept_with_the_open_file() {
        let file = tempfile::tempfile().unwrap();
        let (fd, lock) = (file.as_raw_fd(), Flock::new(0, 0, 1));
        // SAFETY: these commands take no pointer.
        let signal = |command, value| unsafe { Call::FCNTL.on(fd, [command, value, 0]) }.unwrap();
        for (before, has_passthrough, after) in [
            (0, false, libc::SIGWINCH),
            (libc::SIGURG, true, libc::SIGURG),
            (libc::SIGUSR1, false, libc::SIGUSR1),
        ] {
            signal(F_SETSIG, before.try_into().unwrap());
            assert_eq!(Descriptor(fd).introduce(lock), has_passthrough);
            assert_eq!(Ok(signal(F_GETSIG, 0)), after.try_into());
        }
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
