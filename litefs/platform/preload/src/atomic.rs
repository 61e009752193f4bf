//! The one way in which the library changes a word that threads share.

use core::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// Changes a word atomically, and returns its former value.
pub(crate) fn update(word: &AtomicU64, change: impl Fn(u64) -> u64) -> u64 {
    loop {
        let before = word.load(SeqCst);
        if replace(word, before, change(before)) {
            return before;
        }
    }
}

#[cfg(target_arch = "x86_64")]
fn replace(word: &AtomicU64, old: u64, new: u64) -> bool {
    word.compare_exchange(old, new, SeqCst, SeqCst).is_ok()
}

/// The compiler's own code asks the C library for the processor's features (`outline-atomics`).
#[cfg(target_arch = "aarch64")]
fn replace(word: &AtomicU64, old: u64, new: u64) -> bool {
    let has_failed: u32;
    // SAFETY: the exclusive pair changes only `word`, and only if no other thread has.
    unsafe {
        core::arch::asm!(
            "mov {has_failed:w}, 1",
            "ldaxr {found}, [{word}]",
            "cmp {found}, {old}",
            "b.ne 2f",
            "stlxr {has_failed:w}, {new}, [{word}]",
            "2: clrex",
            word = in(reg) word.as_ptr(), old = in(reg) old, new = in(reg) new,
            found = out(reg) _, has_failed = out(reg) has_failed,
            options(nostack),
        );
    }
    has_failed == 0
}
