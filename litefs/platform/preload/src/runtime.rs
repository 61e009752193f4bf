//! What compiled code needs in place of `std` and a C library.
//!
//! The compiler may call the functions of memory at any place ("How to use the core library" in the
//! documents of `core`). They are hidden here, so that programs keep their own. The linker drops
//! those that no code calls.

use core::arch::{asm, global_asm};
use core::ffi::c_int;

macro_rules! provide {
    ($($name:literal = $function:ident),* $(,)?) => {$(
        global_asm!(
            concat!(".pushsection .text.litefs_", $name, ", \"ax\""),
            ".balign 4",
            concat!(".globl ", $name),
            concat!(".hidden ", $name),
            concat!($name, ":"),
            #[cfg(target_arch = "x86_64")]
            "jmp {}",
            #[cfg(target_arch = "aarch64")]
            "b {}",
            ".popsection",
            sym $function,
        );
    )*};
}

provide!(
    "memcpy" = copy,
    "memmove" = copy,
    "memset" = fill,
    "memcmp" = compare,
    "bcmp" = compare,
    // The precompiled `core` names it. Nothing unwinds through that code.
    "rust_eh_personality" = trap,
);

// The accesses are volatile. Otherwise the compiler would replace each loop with a call to itself.

unsafe extern "C" fn copy(to: *mut u8, from: *const u8, len: usize) -> *mut u8 {
    for step in 0..len {
        let is_forward = to.cast_const() < from;
        let index = if is_forward { step } else { len - 1 - step };
        // SAFETY: the caller has `len` bytes at both addresses.
        unsafe { (to.add(index)).write_volatile(from.add(index).read_volatile()) };
    }
    to
}

unsafe extern "C" fn fill(to: *mut u8, value: c_int, len: usize) -> *mut u8 {
    let [byte, ..] = value.to_le_bytes();
    for index in 0..len {
        // SAFETY: the caller has `len` bytes there.
        unsafe { to.add(index).write_volatile(byte) };
    }
    to
}

unsafe extern "C" fn compare(left: *const u8, right: *const u8, len: usize) -> c_int {
    // SAFETY: the caller has `len` bytes at both addresses.
    let at = |bytes: *const u8, index| c_int::from(unsafe { bytes.add(index).read_volatile() });
    let mut differences = (0..len).map(|index| at(left, index) - at(right, index));
    differences.find(|difference| *difference != 0).unwrap_or(0)
}

extern "C" fn trap() -> ! {
    // SAFETY: the instruction only raises SIGILL.
    unsafe {
        #[cfg(target_arch = "x86_64")]
        asm!("ud2", options(noreturn));
        #[cfg(target_arch = "aarch64")]
        asm!("udf 0", options(noreturn));
    }
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    trap()
}
