//! The functions that take the place of the C library's. Each passes on all calls but SQLite's.
//!
//! Tests do not export them, so that they keep the C library's.
#![cfg_attr(test, expect(dead_code, reason = "only the loader calls them"))]

use core::arch::naked_asm;
use core::ffi::{c_char, c_int, c_void};

use crate::calls::wrappers;
use crate::deep_bind::{self, Replacement};
use crate::elf::Object;
use crate::heard::HEARD;
use crate::locks::{self, F_SETLK, Flock, LockedFile as _};
use crate::mount::Descriptor;
use crate::sys::{Errno, bytes_of};
use crate::{calls, next, terms, writes};

const F_DUPFD: c_int = 0;
const F_DUPFD_CLOEXEC: c_int = 1030;

/// The search takes a lock of the loader, so it must not run in a signal handler or after `fork`.
/// Only the constructor of another library can call a function before this one.
#[used]
#[unsafe(link_section = ".init_array")]
static CONSTRUCTOR: extern "C" fn() = find_all;

extern "C" fn find_all() {
    let wrapped = wrappers::ALL.iter().map(|wrapper| &wrapper.next);
    next::find(wrapped.chain([&next::FCNTL, &next::PWRITE, &next::WRITE, &next::DLOPEN]));
    calls::look_at_program();
}

/// The C function is variadic. Linux passes such an argument like any other on both processors
/// (System V ABI for AMD64, 3.5.7; AAPCS64, "Parameter passing").
#[cfg_attr(not(test), unsafe(no_mangle))]
unsafe extern "C" fn fcntl(fd: c_int, command: c_int, argument: usize) -> c_int {
    if command == F_SETLK && argument != 0 {
        // SAFETY: this command takes the address of a lock.
        let lock = unsafe { (argument as *const Flock).read_unaligned() };
        return set_lock(&Descriptor(fd), lock)
            .map_err(next::set_errno)
            .map_or(-1, |()| 0);
    }
    // SAFETY: the arguments are the program's.
    let result = unsafe { next::fcntl(fd, command, argument) };
    if matches!(command, F_DUPFD | F_DUPFD_CLOEXEC) {
        calls::sockets::forget(result);
    }
    result
}

/// POSIX defines it so.
#[cfg_attr(not(test), unsafe(no_mangle))]
extern "C" fn dup(fd: c_int) -> c_int {
    // SAFETY: this command takes no pointer.
    unsafe { fcntl(fd, F_DUPFD, 0) }
}

fn set_lock(file: &Descriptor, lock: Flock) -> Result<(), Errno> {
    // Each connection begins with a lock there.
    if lock.start == locks::SHARED
        && terms::known().is_none()
        && let Some(terms) = file.terms()
    {
        calls::accept(terms);
    }
    // A thread may have introduced itself while another was still keeping the terms.
    let tells =
        HEARD.has_passthrough() || terms::known().is_none_or(|terms| terms.has(terms::TELLS));
    if !tells && (lock.kind, lock.start) == (locks::F_RDLCK, locks::SHARED) && calls::are_covered()
    {
        file.introduce(lock);
    }
    let told = tells.then(|| locks::set(file, lock, &HEARD)).flatten();
    (told.unwrap_or_else(|| file.lock(lock))).inspect(|()| calls::locked(file.0, lock))
}

#[cfg_attr(not(test), unsafe(no_mangle))]
unsafe extern "C" fn fcntl64(fd: c_int, command: c_int, argument: usize) -> c_int {
    // SAFETY: with 64 bits, both names are one function.
    unsafe { fcntl(fd, command, argument) }
}

#[cfg_attr(not(test), unsafe(no_mangle))]
unsafe extern "C" fn pwrite(fd: c_int, data: *const u8, len: usize, offset: isize) -> isize {
    // SAFETY: the arguments are the program's.
    unsafe {
        let relayed =
            writes::heard(data, len).and_then(|data| writes::at(fd, data, offset.try_into().ok()?));
        relayed.map_or_else(|| next::pwrite(fd, data, len, offset), next::as_in_c)
    }
}

#[cfg_attr(not(test), unsafe(no_mangle))]
unsafe extern "C" fn pwrite64(fd: c_int, data: *const u8, len: usize, offset: isize) -> isize {
    // SAFETY: with 64 bits, both names are one function.
    unsafe { pwrite(fd, data, len, offset) }
}

/// Jumps to the function that [`choose_dlopen`] returns, and so keeps the return address. No
/// compiler promises such a tail call.
#[cfg_attr(not(test), unsafe(no_mangle))]
#[unsafe(naked)]
unsafe extern "C" fn dlopen(path: *const c_char, flags: c_int) -> *mut c_void {
    // The third push aligns the stack.
    #[cfg(target_arch = "x86_64")]
    naked_asm!(
        "push rdi", "push rsi", "push rax",
        "call {}",
        "pop rcx", "pop rsi", "pop rdi",
        "jmp rax",
        sym choose_dlopen,
    );
    // A function with branch protection accepts a jump through x16.
    #[cfg(target_arch = "aarch64")]
    naked_asm!(
        "stp x29, x30, [sp, -32]!", "stp x0, x1, [sp, 16]",
        "bl {}",
        "mov x16, x0",
        "ldp x0, x1, [sp, 16]", "ldp x29, x30, [sp], 32",
        "br x16",
        sym choose_dlopen,
    );
}

unsafe extern "C" fn choose_dlopen(path: *const c_char, flags: c_int) -> next::Dlopen {
    // SAFETY: the program's path ends with a zero.
    match !path.is_null() && deep_bind::is_ours_to_open(unsafe { bytes_of(path) }, flags) {
        true => open_and_mend,
        false => next::dlopen(),
    }
}

unsafe extern "C" fn open_and_mend(path: *const c_char, flags: c_int) -> *mut c_void {
    fn mend(object: &Object) {
        let replacements = [
            (&next::PWRITE, pwrite as *const ()),
            (&wrappers::WRITE.next, wrappers::WRITE.ours as *const ()),
            (&next::FCNTL, fcntl as *const ()),
        ];
        let replacements = replacements.map(|(next, ours)| Replacement {
            next,
            ours: ours as usize,
        });
        deep_bind::mend(object, &replacements);
    }
    let old_count = calls::redirect::object_count();
    // SAFETY: the arguments are the program's.
    let handle = unsafe { next::dlopen()(path, flags) };
    if !handle.is_null() {
        // SQLite may be in a file that the loaded one needs.
        next::visit_objects(&mut mend);
        let new = old_count..calls::redirect::object_count();
        // Another thread may be loading some of those. This call waits for it (`_dl_open` in
        // elf/dl-open.c).
        // SAFETY: a null path stands for the program.
        unsafe { next::dlopen()(core::ptr::null(), flags) };
        calls::redirect::redirect(&new);
    }
    handle
}
