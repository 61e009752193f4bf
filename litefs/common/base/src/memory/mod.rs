//! Makes the C library return freed memory to the system.
//!
//! glibc raises its threshold for `mmap` to the largest block that was freed, up to 32 MiB, and then
//! keeps such blocks in the arena of each thread (mallopt(3), `M_MMAP_THRESHOLD`). A node would so
//! hold its peak several times over. musl returns freed memory by itself.

pub mod budget;

pub use budget::Budget;

/// A block of this many bytes or more is a mapping of its own, which `free` removes.
pub const MAPPED_LEN: usize = 2 << 20;

/// Fixes the allocator's thresholds. Call it before other threads run.
pub fn tune_allocator() {
    #[cfg(target_env = "gnu")]
    for option in [libc::M_MMAP_THRESHOLD, libc::M_TRIM_THRESHOLD] {
        // SAFETY: sets a number of the allocator, by value.
        unsafe { libc::mallopt(option, i32::try_from(MAPPED_LEN).unwrap_or(i32::MAX)) };
    }
}

/// Returns the free pages between the blocks that are in use.
pub fn give_back() {
    #[cfg(target_env = "gnu")]
    // SAFETY: takes the allocator's own locks, and touches no block that is in use.
    unsafe {
        libc::malloc_trim(0);
    }
}
