//! Finds the functions that a program would call without this library.
//!
//! They may be the C library's, or those of another preloaded library. A program may have neither.

use core::arch::global_asm;
use core::ffi::{CStr, c_char, c_int, c_void};
use core::sync::atomic::{AtomicUsize, Ordering};

use crate::sys::{Call, Errno};

/// The symbols that the library takes from the C library, if there is one. Before 2.34, glibc has
/// `dlsym` in a file that a program may lack.
#[repr(C)]
struct Imports {
    dlsym: Option<unsafe extern "C" fn(isize, *const c_char) -> *mut c_void>,
    errno_location: Option<unsafe extern "C" fn() -> *mut c_int>,
}

// Stable Rust cannot declare a weak symbol. The loader leaves zero for one that it does not find.
global_asm!(
    ".weak dlsym, __errno_location",
    ".pushsection .data.rel.ro.litefs_imports, \"aw\"",
    ".balign 8",
    ".globl litefs_imports",
    ".hidden litefs_imports",
    "litefs_imports: .quad dlsym, __errno_location",
    ".popsection",
);

unsafe extern "C" {
    #[link_name = "litefs_imports"]
    safe static IMPORTS: Imports;
}

/// The handle of `dlsym` for the files after this one, in glibc and in musl.
const RTLD_NEXT: isize = -1;

/// One function of the files that the loader searches after this one.
pub(crate) struct Next {
    name: &'static CStr,
    /// Zero until it is found.
    address: AtomicUsize,
}

/// With 64 bits, `fcntl64` is the same function.
static FCNTL: Next = Next::named(c"fcntl");

/// `dlsym` must not run in a signal handler or after `vfork`, so the loader runs it beforehand. The
/// constructors of other libraries may come first. Their calls go straight to the kernel.
#[used]
#[unsafe(link_section = ".init_array")]
static CONSTRUCTOR: extern "C" fn() = {
    extern "C" fn find_all() {
        FCNTL.find();
    }
    find_all
};

impl Next {
    const fn named(name: &'static CStr) -> Next {
        let address = AtomicUsize::new(0);
        Next { name, address }
    }

    fn find(&self) {
        if let Some(dlsym) = IMPORTS.dlsym {
            // SAFETY: the name ends with a zero.
            let found = unsafe { dlsym(RTLD_NEXT, self.name.as_ptr()) };
            self.address.store(found as usize, Ordering::Relaxed);
        }
    }

    fn address(&self) -> Option<usize> {
        Some(self.address.load(Ordering::Relaxed)).filter(|address| *address != 0)
    }
}

/// Calls `fcntl`, and sets `errno` as it does.
///
/// # Safety
/// As for fcntl(2).
pub(crate) unsafe fn fcntl(fd: c_int, command: c_int, argument: usize) -> c_int {
    type Fcntl = unsafe extern "C" fn(c_int, c_int, ...) -> c_int;
    // SAFETY: the address is that of `fcntl`, and the caller vouches for the arguments.
    unsafe {
        match FCNTL.address() {
            Some(next) => core::mem::transmute::<usize, Fcntl>(next)(fd, command, argument),
            None => {
                let result = Call::FCNTL.on(fd, [command.cast_unsigned() as usize, argument, 0]);
                as_in_c(result).try_into().unwrap_or(-1)
            }
        }
    }
}

/// Returns a result as C does: an error is -1, with its number in `errno`.
pub(crate) fn as_in_c(result: Result<usize, Errno>) -> isize {
    (result.map_err(set_errno)).map_or(-1, usize::cast_signed)
}

/// Returns the error of this thread's last call into the C library.
pub(crate) fn errno() -> Errno {
    // SAFETY: the function returns the address of this thread's `errno`.
    Errno((IMPORTS.errno_location).map_or(0, |location| unsafe { *location() }))
}

pub(crate) fn set_errno(error: Errno) {
    if let Some(location) = IMPORTS.errno_location {
        // SAFETY: as above.
        unsafe { *location() = error.0 };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_constructor_has_found_the_c_librarys_function() {
        assert_eq!(FCNTL.address(), Some(libc::fcntl as *const () as usize));
        assert_eq!(RTLD_NEXT, libc::RTLD_NEXT as isize);
    }

    #[test]
    fn an_error_reaches_errno() {
        assert_eq!(as_in_c(Ok(7)), 7);
        assert_eq!(as_in_c(Err(Errno::AGAIN)), -1);
        let error = std::io::Error::last_os_error();
        assert_eq!(error.raw_os_error(), Some(libc::EAGAIN));
    }
}
