//! Remembers the locks of this process under which the mount must hear each write to a WAL.
//!
//! An entry may outlast its lock, after a `fork` or a close without an unlock. That costs only time.

use core::ffi::c_int;
use core::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

/// Has a bit for each descriptor that the default of `fs.nr_open` allows. Pages without a set bit
/// take no memory.
const WORD_COUNT: usize = (1 << 20) / 64;

/// The state of one process.
pub(crate) struct Heard {
    /// A mount may give this process WALs whose writes it does not see.
    has_passthrough: AtomicBool,
    count: AtomicU64,
    descriptors: [AtomicU64; WORD_COUNT],
}

impl Heard {
    pub(crate) const fn new() -> Heard {
        Heard {
            has_passthrough: AtomicBool::new(false),
            count: AtomicU64::new(0),
            descriptors: [const { AtomicU64::new(0) }; WORD_COUNT],
        }
    }

    pub(crate) fn note_passthrough(&self) {
        self.has_passthrough.store(true, SeqCst);
    }

    pub(crate) fn has_passthrough(&self) -> bool {
        self.has_passthrough.load(SeqCst)
    }

    /// Notes whether a descriptor has such a lock. One without a bit counts for good.
    pub(crate) fn set(&self, fd: c_int, is_heard: bool) {
        let index = fd.cast_unsigned() as usize;
        let (word, bit) = (self.descriptors.get(index / 64), 1 << (index % 64));
        if is_heard {
            // The count rises first, so that it is never below the number of bits.
            update(&self.count, |count| count + 1);
        }
        let before = word.filter(|_| self.is_any()).map(|word| match is_heard {
            true => update(word, |bits| bits | bit),
            false => update(word, |bits| bits & !bit),
        });
        if before.is_some_and(|before| before & bit != 0) {
            update(&self.count, |count| count - 1);
        }
    }

    /// Returns whether the process has such a lock. Each of its writes asks this.
    pub(crate) fn is_any(&self) -> bool {
        self.count.load(SeqCst) > 0
    }
}

/// Changes a word atomically, and returns its former value.
fn update(word: &AtomicU64, change: impl Fn(u64) -> u64) -> u64 {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_lose_no_change_of_each_other() {
        let heard = &Heard::new();
        std::thread::scope(|scope| {
            for fd in 0..4 {
                scope.spawn(move || {
                    for _ in 0..20_000 {
                        heard.set(fd, true);
                        assert!(heard.is_any());
                        heard.set(fd, false);
                    }
                });
            }
        });
        assert!(!heard.is_any());
    }

    #[test]
    fn writes_are_heard_until_the_last_descriptor_has_lost_its_lock() {
        let heard = Heard::new();
        for (fd, is_heard, is_any) in [
            (3, false, false),
            (3, true, true),
            (3, true, true),
            (67, true, true),
            (4, false, true),
            (3, false, true),
            (3, false, true),
            (67, false, false),
            (c_int::MAX, true, true),
            (c_int::MAX, false, true),
        ] {
            heard.set(fd, is_heard);
            assert_eq!(heard.is_any(), is_any, "{fd}, {is_heard}");
        }
    }
}
