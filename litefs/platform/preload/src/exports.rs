//! The functions that take the place of the C library's. Each passes on all calls but SQLite's.
//!
//! Tests do not export them, so that they keep the C library's.
#![cfg_attr(test, expect(dead_code, reason = "only the loader calls them"))]

use core::arch::naked_asm;
use core::ffi::{c_char, c_int, c_void};

use crate::deep_bind::{self, Replacement};
use crate::elf::Object;
use crate::heard::Heard;
use crate::locks::{self, F_SETLK, Flock};
use crate::mount::Descriptor;
use crate::sys::bytes_of;
use crate::{next, writes};

static HEARD: Heard = Heard::new();

/// The C function is variadic. Linux passes such an argument like any other on both processors
/// (System V ABI for AMD64, 3.5.7; AAPCS64, "Parameter passing").
#[cfg_attr(not(test), unsafe(no_mangle))]
unsafe extern "C" fn fcntl(fd: c_int, command: c_int, argument: usize) -> c_int {
    if command == F_SETLK && argument != 0 {
        // SAFETY: this command takes the address of a lock.
        let lock = unsafe { (argument as *const Flock).read_unaligned() };
        if let Some(result) = locks::set(&Descriptor(fd), lock, &HEARD) {
            return result.map_err(next::set_errno).map_or(-1, |()| 0);
        }
    }
    // SAFETY: the arguments are the program's.
    unsafe { next::fcntl(fd, command, argument) }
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
            heard(data, len).and_then(|data| writes::at(fd, data, offset.try_into().ok()?));
        relayed.map_or_else(|| next::pwrite(fd, data, len, offset), next::as_in_c)
    }
}

#[cfg_attr(not(test), unsafe(no_mangle))]
unsafe extern "C" fn pwrite64(fd: c_int, data: *const u8, len: usize, offset: isize) -> isize {
    // SAFETY: with 64 bits, both names are one function.
    unsafe { pwrite(fd, data, len, offset) }
}

#[cfg_attr(not(test), unsafe(no_mangle))]
unsafe extern "C" fn write(fd: c_int, data: *const u8, len: usize) -> isize {
    // SAFETY: the arguments are the program's.
    unsafe {
        let relayed = heard(data, len).and_then(|data| writes::at_position(fd, data));
        relayed.map_or_else(|| next::write(fd, data, len), next::as_in_c)
    }
}

/// Returns the bytes of a write that the mount may have to hear. Most calls end here.
///
/// # Safety
/// `data` is null, or has `len` bytes.
unsafe fn heard<'a>(data: *const u8, len: usize) -> Option<&'a [u8]> {
    let is_heard = HEARD.is_any() && !data.is_null() && len.cast_signed() > 0;
    // SAFETY: the caller vouches for the bytes.
    is_heard.then(|| unsafe { core::slice::from_raw_parts(data, len) })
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
    extern "C" fn mend(object: &Object, _: usize, _: *mut c_void) -> c_int {
        let replacements = [
            (&next::PWRITE, pwrite as *const ()),
            (&next::WRITE, write as *const ()),
            (&next::FCNTL, fcntl as *const ()),
        ];
        let replacements = replacements.map(|(next, ours)| Replacement {
            next,
            ours: ours as usize,
        });
        deep_bind::mend(object, &replacements);
        0
    }
    // SAFETY: the arguments are the program's.
    let handle = unsafe { next::dlopen()(path, flags) };
    if !handle.is_null() {
        // SQLite may be in a file that the loaded one needs.
        next::visit_objects(mend);
    }
    handle
}
