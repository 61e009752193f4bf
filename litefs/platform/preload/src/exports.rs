//! The functions that take the place of the C library's. Each passes on all calls but SQLite's.
//!
//! Tests do not export them, so that they keep the C library's.
#![cfg_attr(test, expect(dead_code, reason = "only the loader calls them"))]

use core::ffi::c_int;

use crate::locks::{self, F_SETLK, Flock};
use crate::mount::Descriptor;
use crate::next;

/// The C function is variadic. Linux passes such an argument like any other on both processors
/// (System V ABI for AMD64, 3.5.7; AAPCS64, "Parameter passing").
#[cfg_attr(not(test), unsafe(no_mangle))]
unsafe extern "C" fn fcntl(fd: c_int, command: c_int, argument: usize) -> c_int {
    if command == F_SETLK && argument != 0 {
        // SAFETY: this command takes the address of a lock.
        let lock = unsafe { (argument as *const Flock).read_unaligned() };
        if let Some(result) = locks::set(&Descriptor(fd), lock) {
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
