//! System calls without a C library. They leave the program's `errno` alone.

use core::arch::asm;
use core::ffi::{c_char, c_int};

/// An error number of Linux. Both processors have those of asm-generic/errno.h.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Errno(pub(crate) c_int);

impl Errno {
    pub(crate) const AGAIN: Errno = Errno(11);

    /// Returns whether a file does not know an `ioctl`: `EINVAL`, `ENOTTY`, `ENOSYS` or `EOPNOTSUPP`.
    /// Any other error may be the mount's, or mean that its daemon has ended.
    pub(crate) fn is_unknown_request(self) -> bool {
        matches!(self.0, 22 | 25 | 38 | 95)
    }
}

/// The number of a system call (syscall_64.tbl for x86-64, asm-generic/unistd.h for arm64).
#[derive(Clone, Copy)]
pub(crate) struct Call(usize);

impl Call {
    pub(crate) const FCNTL: Call = Call::numbered(72, 25);
    pub(crate) const IOCTL: Call = Call::numbered(16, 29);
    pub(crate) const LSEEK: Call = Call::numbered(8, 62);
    pub(crate) const PREAD: Call = Call::numbered(17, 67);
    pub(crate) const PWRITE: Call = Call::numbered(18, 68);
    pub(crate) const READLINKAT: Call = Call::numbered(267, 78);
    pub(crate) const WRITE: Call = Call::numbered(1, 64);

    const fn numbered(x86_64: usize, arm64: usize) -> Call {
        match cfg!(target_arch = "x86_64") {
            true => Call(x86_64),
            false => Call(arm64),
        }
    }

    /// Makes the call on a descriptor. The registers are those of syscall(2).
    ///
    /// # Safety
    /// The arguments must be valid for this call.
    pub(crate) unsafe fn on(self, fd: c_int, [a, b, c]: [usize; 3]) -> Result<usize, Errno> {
        let result: isize;
        // SAFETY: the caller vouches for the arguments.
        unsafe {
            #[cfg(target_arch = "x86_64")]
            asm!(
                "syscall",
                inlateout("rax") self.0 => result,
                in("rdi") fd as isize, in("rsi") a, in("rdx") b, in("r10") c,
                lateout("rcx") _, lateout("r11") _,
                options(nostack),
            );
            #[cfg(target_arch = "aarch64")]
            asm!(
                "svc 0",
                in("x8") self.0,
                inlateout("x0") fd as isize => result, in("x1") a, in("x2") b, in("x3") c,
                options(nostack),
            );
        }
        match c_int::try_from(result) {
            Ok(error @ -4095..0) => Err(Errno(-error)),
            _ => Ok(result.cast_unsigned()),
        }
    }
}

/// Returns the bytes of a C string. `CStr` would need `strlen`.
///
/// # Safety
/// The string must end with a zero, and outlive the result.
pub(crate) unsafe fn bytes_of(text: *const c_char) -> impl Iterator<Item = u8> + Clone {
    // SAFETY: no byte after the zero is read. A volatile read keeps the loop from becoming `strlen`.
    let bytes = (0..).map(move |index| unsafe { text.cast::<u8>().add(index).read_volatile() });
    bytes.take_while(|byte| *byte != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_numbers_are_those_of_the_c_library() {
        for (call, number) in [
            (Call::FCNTL, libc::SYS_fcntl),
            (Call::IOCTL, libc::SYS_ioctl),
            (Call::LSEEK, libc::SYS_lseek),
            (Call::PREAD, libc::SYS_pread64),
            (Call::PWRITE, libc::SYS_pwrite64),
            (Call::READLINKAT, libc::SYS_readlinkat),
            (Call::WRITE, libc::SYS_write),
        ] {
            assert_eq!(Ok(call.0), number.try_into());
        }
        assert_eq!(Errno::AGAIN.0, libc::EAGAIN);
        let unknown = Vec::from_iter((1..200).filter(|no| Errno(*no).is_unknown_request()));
        assert_eq!(
            unknown,
            [libc::EINVAL, libc::ENOTTY, libc::ENOSYS, libc::EOPNOTSUPP]
        );
    }

    #[test]
    fn a_failed_call_returns_its_error_and_leaves_errno_alone() {
        crate::next::set_errno(Errno(libc::EDOM));
        // SAFETY: the call takes no pointer.
        let result = unsafe { Call::FCNTL.on(-1, [libc::F_GETFD as usize, 0, 0]) };
        assert_eq!(result, Err(Errno(libc::EBADF)));
        assert_eq!(crate::next::errno(), Errno(libc::EDOM));
    }
}
