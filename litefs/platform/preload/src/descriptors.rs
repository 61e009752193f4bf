//! A set of descriptors that threads and signal handlers change without a lock.

use core::ffi::c_int;
use core::sync::atomic::{AtomicU64, Ordering::SeqCst};

use crate::atomic::update;

/// Has a bit for each descriptor that the default of `fs.nr_open` allows. Pages without a set bit
/// take no memory.
const WORD_COUNT: usize = (1 << 20) / 64;

pub(crate) struct Descriptors {
    count: AtomicU64,
    bits: [AtomicU64; WORD_COUNT],
}

impl Descriptors {
    pub(crate) const fn new() -> Descriptors {
        Descriptors {
            count: AtomicU64::new(0),
            bits: [const { AtomicU64::new(0) }; WORD_COUNT],
        }
    }

    /// Adds or removes a descriptor. One without a bit stays for good.
    pub(crate) fn set(&self, fd: c_int, is_in: bool) {
        let index = fd.cast_unsigned() as usize;
        let (word, bit) = (self.bits.get(index / 64), 1 << (index % 64));
        if is_in {
            // The count rises first, so that it is never below the number of bits.
            update(&self.count, |count| count + 1);
        }
        let before = word.filter(|_| self.is_any()).map(|word| match is_in {
            true => update(word, |bits| bits | bit),
            false => update(word, |bits| bits & !bit),
        });
        if before.is_some_and(|before| before & bit != 0) {
            update(&self.count, |count| count - 1);
        }
    }

    pub(crate) fn has(&self, fd: c_int) -> bool {
        let index = fd.cast_unsigned() as usize;
        (self.bits.get(index / 64)).is_some_and(|word| word.load(SeqCst) & 1 << (index % 64) != 0)
    }

    pub(crate) fn is_any(&self) -> bool {
        self.count.load(SeqCst) > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_lose_no_change_of_each_other() {
        let set = &Descriptors::new();
        std::thread::scope(|scope| {
            for fd in 0..4 {
                scope.spawn(move || {
                    for _ in 0..20_000 {
                        set.set(fd, true);
                        assert!(set.is_any());
                        set.set(fd, false);
                    }
                });
            }
        });
        assert!(!set.is_any());
    }

    #[test]
    fn a_set_has_members_until_its_last_descriptor_is_removed() {
        let set = Descriptors::new();
        for (fd, is_in, is_any) in [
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
            set.set(fd, is_in);
            assert_eq!(set.is_any(), is_any, "{fd}, {is_in}");
        }
    }
}
