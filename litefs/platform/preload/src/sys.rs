//! System calls without a C library. They leave the program's `errno` alone.

use core::arch::asm;
use core::ffi::{c_char, c_int};

/// An error number of Linux. Both processors have those of asm-generic/errno.h.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Errno(pub(crate) c_int);

impl Errno {
    pub(crate) const INTR: Errno = Errno(4);
    pub(crate) const BADF: Errno = Errno(9);
    pub(crate) const AGAIN: Errno = Errno(11);
    pub(crate) const MFILE: Errno = Errno(24);
    pub(crate) const PIPE: Errno = Errno(32);
    pub(crate) const NOSYS: Errno = Errno(38);
    pub(crate) const NOTSOCK: Errno = Errno(88);
    pub(crate) const CONNREFUSED: Errno = Errno(111);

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
    pub(crate) const READ: Call = Call::numbered(0, 63);
    pub(crate) const WRITE: Call = Call::numbered(1, 64);
    pub(crate) const CLOSE: Call = Call::numbered(3, 57);
    pub(crate) const MPROTECT: Call = Call::numbered(10, 226);
    pub(crate) const NANOSLEEP: Call = Call::numbered(35, 101);
    pub(crate) const GETPID: Call = Call::numbered(39, 172);
    pub(crate) const SOCKET: Call = Call::numbered(41, 198);
    pub(crate) const CONNECT: Call = Call::numbered(42, 203);
    pub(crate) const SENDTO: Call = Call::numbered(44, 206);
    pub(crate) const GETSOCKNAME: Call = Call::numbered(51, 204);
    pub(crate) const GETPEERNAME: Call = Call::numbered(52, 205);
    pub(crate) const GETSOCKOPT: Call = Call::numbered(55, 209);
    pub(crate) const KILL: Call = Call::numbered(62, 129);
    pub(crate) const EXIT_GROUP: Call = Call::numbered(231, 94);
    pub(crate) const LSEEK: Call = Call::numbered(8, 62);
    pub(crate) const PREAD: Call = Call::numbered(17, 67);
    pub(crate) const PWRITE: Call = Call::numbered(18, 68);
    pub(crate) const READLINKAT: Call = Call::numbered(267, 78);

    const fn numbered(x86_64: usize, arm64: usize) -> Call {
        match cfg!(target_arch = "x86_64") {
            true => Call(x86_64),
            false => Call(arm64),
        }
    }

    /// Makes the call on a descriptor, or on another `int`.
    ///
    /// # Safety
    /// The arguments must be valid for this call.
    pub(crate) unsafe fn on<const N: usize>(
        self,
        fd: c_int,
        arguments: [usize; N],
    ) -> Result<usize, Errno> {
        let at = |index| arguments.get(index).copied().unwrap_or(0);
        let first = (fd as isize).cast_unsigned();
        // SAFETY: the caller vouches for the arguments.
        unsafe { self.with([first, at(0), at(1), at(2), at(3), at(4)]) }
    }

    /// Makes the call. Missing arguments are zero. The registers are those of syscall(2).
    ///
    /// # Safety
    /// The arguments must be valid for this call.
    pub(crate) unsafe fn with<const N: usize>(self, arguments: [usize; N]) -> Result<usize, Errno> {
        let at = |index| arguments.get(index).copied().unwrap_or(0);
        let result: isize;
        // SAFETY: the caller vouches for the arguments.
        unsafe {
            #[cfg(target_arch = "x86_64")]
            asm!(
                "syscall",
                inlateout("rax") self.0 => result,
                in("rdi") at(0), in("rsi") at(1), in("rdx") at(2),
                in("r10") at(3), in("r8") at(4), in("r9") at(5),
                lateout("rcx") _, lateout("r11") _,
                options(nostack),
            );
            #[cfg(target_arch = "aarch64")]
            asm!(
                "svc 0",
                in("x8") self.0,
                inlateout("x0") at(0) => result, in("x1") at(1), in("x2") at(2),
                in("x3") at(3), in("x4") at(4), in("x5") at(5),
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
            (Call::READ, libc::SYS_read),
            (Call::WRITE, libc::SYS_write),
            (Call::CLOSE, libc::SYS_close),
            (Call::MPROTECT, libc::SYS_mprotect),
            (Call::NANOSLEEP, libc::SYS_nanosleep),
            (Call::GETPID, libc::SYS_getpid),
            (Call::SOCKET, libc::SYS_socket),
            (Call::CONNECT, libc::SYS_connect),
            (Call::SENDTO, libc::SYS_sendto),
            (Call::GETSOCKNAME, libc::SYS_getsockname),
            (Call::GETPEERNAME, libc::SYS_getpeername),
            (Call::GETSOCKOPT, libc::SYS_getsockopt),
            (Call::KILL, libc::SYS_kill),
            (Call::EXIT_GROUP, libc::SYS_exit_group),
            (Call::LSEEK, libc::SYS_lseek),
            (Call::PREAD, libc::SYS_pread64),
            (Call::PWRITE, libc::SYS_pwrite64),
            (Call::READLINKAT, libc::SYS_readlinkat),
        ] {
            assert_eq!(Ok(call.0), number.try_into());
        }
        assert_eq!(Errno::INTR.0, libc::EINTR);
        assert_eq!(Errno::AGAIN.0, libc::EAGAIN);
        assert_eq!(Errno::MFILE.0, libc::EMFILE);
        assert_eq!(Errno::PIPE.0, libc::EPIPE);
        assert_eq!(Errno::NOSYS.0, libc::ENOSYS);
        assert_eq!(Errno::CONNREFUSED.0, libc::ECONNREFUSED);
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
