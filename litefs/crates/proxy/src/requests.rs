//! Counts the requests that a draining node waits for.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The requests of a proxy at one moment. Health checks do not count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Requests {
    /// How many requests clients have begun since the node's start.
    pub begun_count: u64,
    /// How many responses, to clients or to nodes, are not complete. WebSockets and server-sent
    /// events do not count, because they never end by themselves.
    pub running_count: usize,
}

/// A request is running until this is dropped.
pub(super) type Running = Arc<()>;

#[derive(Default)]
pub(super) struct Counter {
    begun_count: AtomicU64,
    running: Running,
}

impl Counter {
    pub(super) fn note_client(&self) {
        self.begun_count.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn run(&self, is_endless: bool) -> Option<Running> {
        (!is_endless).then(|| self.running.clone())
    }

    pub(super) fn read(&self) -> Requests {
        Requests {
            begun_count: self.begun_count.load(Ordering::Relaxed),
            running_count: Arc::strong_count(&self.running) - 1,
        }
    }
}
