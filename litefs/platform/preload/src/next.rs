//! Finds the functions that a program would call without this library.
//!
//! They may be the C library's, or those of another preloaded library. A program may have neither.

use core::arch::global_asm;
use core::ffi::{CStr, c_char, c_int, c_void};
use core::sync::atomic::{AtomicUsize, Ordering};

use crate::elf::Visitor;
use crate::sys::{Call, Errno};

/// The symbols that the library takes from the C library, if there is one. Before 2.34, glibc has
/// `dlsym` in a file that a program may lack.
#[repr(C)]
struct Imports {
    dlsym: Option<unsafe extern "C" fn(isize, *const c_char) -> *mut c_void>,
    errno_location: Option<unsafe extern "C" fn() -> *mut c_int>,
    dl_iterate_phdr: Option<unsafe extern "C" fn(Visitor, *mut c_void) -> c_int>,
}

// Stable Rust cannot declare a weak symbol. The loader leaves zero for one that it does not find.
global_asm!(
    ".weak dlsym, __errno_location, dl_iterate_phdr",
    ".pushsection .data.rel.ro.litefs_imports, \"aw\"",
    ".balign 8",
    ".globl litefs_imports",
    ".hidden litefs_imports",
    "litefs_imports: .quad dlsym, __errno_location, dl_iterate_phdr",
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

pub(crate) static FCNTL: Next = Next::named(c"fcntl");
pub(crate) static PWRITE: Next = Next::named(c"pwrite");
pub(crate) static WRITE: Next = Next::named(c"write");
pub(crate) static DLOPEN: Next = Next::named(c"dlopen");

/// `dlsym` must not run in a signal handler or after `vfork`, so the loader runs it beforehand. The
/// constructors of other libraries may come first. Their calls go straight to the kernel.
#[used]
#[unsafe(link_section = ".init_array")]
static CONSTRUCTOR: extern "C" fn() = find_all;

extern "C" fn find_all() {
    [&FCNTL, &PWRITE, &WRITE, &DLOPEN]
        .into_iter()
        .for_each(Next::find);
}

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

    /// Returns whether a symbol is this function. With 64 bits, `fcntl64` is `fcntl`, and so on.
    pub(crate) fn is_named<I: Iterator<Item = u8>>(&self, symbol: impl Fn() -> I) -> bool {
        let name = || self.name.to_bytes().iter().copied();
        symbol().eq(name()) || symbol().eq(name().chain(*b"64"))
    }

    pub(crate) fn address(&self) -> Option<usize> {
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

/// Calls `pwrite`.
///
/// # Safety
/// As for pwrite(2).
pub(crate) unsafe fn pwrite(fd: c_int, data: *const u8, len: usize, offset: isize) -> isize {
    type Pwrite = unsafe extern "C" fn(c_int, *const u8, usize, isize) -> isize;
    // SAFETY: the address is that of `pwrite`, and the caller vouches for the arguments.
    unsafe {
        match PWRITE.address() {
            Some(next) => core::mem::transmute::<usize, Pwrite>(next)(fd, data, len, offset),
            None => as_in_c(Call::PWRITE.on(fd, [data as usize, len, offset.cast_unsigned()])),
        }
    }
}

/// Calls `write`.
///
/// # Safety
/// As for write(2).
pub(crate) unsafe fn write(fd: c_int, data: *const u8, len: usize) -> isize {
    type Write = unsafe extern "C" fn(c_int, *const u8, usize) -> isize;
    // SAFETY: the address is that of `write`, and the caller vouches for the arguments.
    unsafe {
        match WRITE.address() {
            Some(next) => core::mem::transmute::<usize, Write>(next)(fd, data, len),
            None => as_in_c(Call::WRITE.on(fd, [data as usize, len, 0])),
        }
    }
}

pub(crate) type Dlopen = unsafe extern "C" fn(*const c_char, c_int) -> *mut c_void;

/// Returns `dlopen`. Its caller may be a constructor that runs before ours.
pub(crate) fn dlopen() -> Dlopen {
    extern "C" fn fail(_: *const c_char, _: c_int) -> *mut c_void {
        core::ptr::null_mut()
    }
    if DLOPEN.address().is_none() {
        find_all();
    }
    // SAFETY: the address is that of `dlopen`.
    (DLOPEN.address()).map_or(fail, |next| unsafe {
        core::mem::transmute::<usize, Dlopen>(next)
    })
}

/// Calls `visit` with each object that the loader has mapped.
pub(crate) fn visit_objects(visit: Visitor) {
    if let Some(iterate) = IMPORTS.dl_iterate_phdr {
        // SAFETY: `visit` takes no data.
        unsafe { iterate(visit, core::ptr::null_mut()) };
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
    fn a_function_has_two_names() {
        let names = ["fcntl", "fcntl64", "fcnt", "fcntl6", "fcntl64_", "__fcntl"];
        let found = names.map(|name| FCNTL.is_named(|| name.bytes()));
        assert_eq!(found, [true, true, false, false, false, false]);
    }

    #[test]
    fn an_error_reaches_errno() {
        assert_eq!(as_in_c(Ok(7)), 7);
        assert_eq!(as_in_c(Err(Errno::AGAIN)), -1);
        let error = std::io::Error::last_os_error();
        assert_eq!(error.raw_os_error(), Some(libc::EAGAIN));
    }
}
