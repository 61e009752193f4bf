//! Finds the functions that a program would call without this library.
//!
//! They may be the C library's, or those of another preloaded library. A program may have neither.

use core::arch::global_asm;
use core::ffi::{c_char, c_int, c_void};
use core::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use crate::elf::{Object, Visitor};
use crate::symbols::Symbols;
use crate::sys::{Call, Errno};

/// The symbols that the library takes from the C library, if there is one.
#[repr(C)]
struct Imports {
    errno_location: Option<unsafe extern "C" fn() -> *mut c_int>,
    dl_iterate_phdr: Option<unsafe extern "C" fn(Visitor, *mut c_void) -> c_int>,
    getauxval: Option<extern "C" fn(usize) -> usize>,
}

// Stable Rust cannot declare a weak symbol. The loader leaves zero for one that it does not find.
global_asm!(
    ".weak __errno_location, dl_iterate_phdr, getauxval",
    ".pushsection .data.rel.ro.weak_imports, \"aw\"",
    ".balign 8",
    ".globl weak_imports",
    ".hidden weak_imports",
    "weak_imports: .quad __errno_location, dl_iterate_phdr, getauxval",
    ".popsection",
);

unsafe extern "C" {
    #[link_name = "weak_imports"]
    safe static IMPORTS: Imports;
}

/// One function of the files that the loader searches after this one.
pub(crate) struct Next {
    pub(crate) name: &'static str,
    /// Zero until it is found.
    address: AtomicUsize,
    is_searched: AtomicBool,
}

pub(crate) static FCNTL: Next = Next::named("fcntl");
pub(crate) static PWRITE: Next = Next::named("pwrite");
pub(crate) static WRITE: Next = Next::named("write");
pub(crate) static DLOPEN: Next = Next::named("dlopen");

/// Looks functions up. The loader lists the objects in the order in which it searches them.
pub(crate) fn find<'a>(all: impl Iterator<Item = &'a Next> + Clone) {
    let mut is_after_ours = false;
    visit_objects(&mut |object| {
        if let Some(symbols) = is_after_ours.then(|| Symbols::of(object)).flatten() {
            for next in all.clone().filter(|next| next.found().is_none()) {
                if let Some(found) = symbols.function(next.name) {
                    next.address.store(found, Ordering::Relaxed);
                }
            }
        }
        is_after_ours |= object.contains(&raw const FCNTL as usize);
    });
    all.for_each(|next| next.is_searched.store(true, Ordering::Release));
}

impl Next {
    /// With 64 bits, `sendfile64` is `sendfile`, and musl has only the latter.
    pub(crate) const fn named(mut name: &'static str) -> Next {
        if let [.., b'6', b'4'] = name.as_bytes() {
            name = name.split_at(name.len() - 2).0;
        }
        let address = AtomicUsize::new(0);
        Next {
            name,
            address,
            is_searched: AtomicBool::new(false),
        }
    }

    /// Returns whether a symbol is this function. With 64 bits, `fcntl64` is `fcntl`, and so on.
    pub(crate) fn is_named<I: Iterator<Item = u8>>(&self, symbol: impl Fn() -> I) -> bool {
        let name = || self.name.bytes();
        symbol().eq(name()) || symbol().eq(name().chain(*b"64"))
    }

    pub(crate) fn address(&self) -> Option<usize> {
        if !self.is_searched.load(Ordering::Acquire) {
            find([self].into_iter());
        }
        self.found()
    }

    fn found(&self) -> Option<usize> {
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
            None => as_in_c(Call::WRITE.on(fd, [data as usize, len])),
        }
    }
}

pub(crate) type Dlopen = unsafe extern "C" fn(*const c_char, c_int) -> *mut c_void;

/// Returns `dlopen`. Before glibc 2.34 it is in a file that may be loaded later.
pub(crate) fn dlopen() -> Dlopen {
    extern "C" fn fail(_: *const c_char, _: c_int) -> *mut c_void {
        core::ptr::null_mut()
    }
    if DLOPEN.address().is_none() {
        find([&DLOPEN].into_iter());
    }
    // SAFETY: the address is that of `dlopen`.
    (DLOPEN.address()).map_or(fail, |next| unsafe {
        core::mem::transmute::<usize, Dlopen>(next)
    })
}

/// Calls `visit` with each object that the loader has mapped.
pub(crate) fn visit_objects(mut visit: &mut dyn FnMut(&Object)) {
    extern "C" fn call(object: &Object, _: usize, visit: *mut c_void) -> c_int {
        // SAFETY: the data is the address of `visit`, which outlives the iteration.
        unsafe { (*visit.cast::<&mut dyn FnMut(&Object)>())(object) };
        0
    }
    if let Some(iterate) = IMPORTS.dl_iterate_phdr {
        // SAFETY: as above.
        unsafe { iterate(call, (&raw mut visit).cast()) };
    }
}

pub(crate) fn page_len() -> Option<usize> {
    const AT_PAGESZ: usize = 6;
    Some(IMPORTS.getauxval?(AT_PAGESZ)).filter(|len| *len != 0)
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
    fn each_function_is_the_one_that_dlsym_finds() {
        // `posix_spawn` has two versions.
        for name in ["fcntl", "write", "posix_spawn", "_exit", "no_such_function"] {
            let next = Next::named(name);
            let name = std::ffi::CString::new(next.name).unwrap();
            // SAFETY: the name ends with a zero.
            let found = unsafe { libc::dlsym(libc::RTLD_NEXT, name.as_ptr()) };
            assert_eq!(next.address().unwrap_or(0), found as usize, "{name:?}");
        }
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
