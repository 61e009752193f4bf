//! Counts the locks that the mount serves while the program makes pages, for `litefs doctor`.
//!
//! A process is one node, so the proxy and the mount share these counters without a port.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

static RUNNING_COUNT: AtomicU64 = AtomicU64::new(0);
static PAGE_COUNT: AtomicU64 = AtomicU64::new(0);
static PAGE_US: AtomicU64 = AtomicU64::new(0);
static LOCK_COUNT: AtomicU64 = AtomicU64::new(0);

/// The sums since the node's start.
#[derive(Debug, Clone, Copy)]
pub struct Pages {
    /// The requests that the program has got.
    pub count: u64,
    /// The time until their responses began.
    pub time: Duration,
    /// The locks that were asked for meanwhile. Unlocks do not count.
    pub lock_count: u64,
}

/// The program makes a page until this is dropped.
#[derive(Debug)]
pub struct Page(Instant);

/// Notes that the program gets a request.
#[must_use]
pub fn begin_page() -> Page {
    RUNNING_COUNT.fetch_add(1, Relaxed);
    Page(Instant::now())
}

impl Drop for Page {
    fn drop(&mut self) {
        let us = u64::try_from(self.0.elapsed().as_micros()).unwrap_or_default();
        PAGE_US.fetch_add(us, Relaxed);
        PAGE_COUNT.fetch_add(1, Relaxed);
        RUNNING_COUNT.fetch_sub(1, Relaxed);
    }
}

/// Counts a lock, unless no page is under way. So a worker that polls counts little.
pub fn count_lock() {
    if RUNNING_COUNT.load(Relaxed) > 0 {
        LOCK_COUNT.fetch_add(1, Relaxed);
    }
}

/// Returns the sums.
#[must_use]
pub fn read() -> Pages {
    Pages {
        count: PAGE_COUNT.load(Relaxed),
        time: Duration::from_micros(PAGE_US.load(Relaxed)),
        lock_count: LOCK_COUNT.load(Relaxed),
    }
}
