//! Counts requests: those that a draining node waits for, and what clients got.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use crate::answer::{Answer, Relayed};

/// The requests of a proxy at one moment. Health checks do not count.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Requests {
    /// How many requests clients have begun since the node's start.
    pub begun_count: u64,
    /// How many responses, to clients or to nodes, are not complete. WebSockets and server-sent
    /// events do not count, because they never end by themselves.
    pub running_count: usize,
    /// How many responses to clients have begun.
    pub response_count: u64,
    /// Those with a status of 500 or more.
    pub error_count: u64,
    /// Those that another node made.
    pub forwarded_count: u64,
    /// The sum of the times until they began, in microseconds.
    pub response_us: u64,
    /// How many responses this node has made that are no errors, for clients or for nodes.
    pub served_count: u64,
}

/// A request is running until this is dropped.
pub(super) type Running = Arc<()>;

#[derive(Default)]
pub(super) struct Counter {
    begun_count: AtomicU64,
    running: Running,
    response_count: AtomicU64,
    error_count: AtomicU64,
    forwarded_count: AtomicU64,
    response_us: AtomicU64,
    served_count: AtomicU64,
}

impl Counter {
    pub(super) fn note_client(&self) {
        self.begun_count.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts the response to a client whose request came at `started`.
    pub(super) fn note_response(&self, started: Instant, answer: &Answer) {
        let us = u64::try_from(started.elapsed().as_micros()).unwrap_or_default();
        self.response_us.fetch_add(us, Ordering::Relaxed);
        self.response_count.fetch_add(1, Ordering::Relaxed);
        if answer.status().is_server_error() {
            self.error_count.fetch_add(1, Ordering::Relaxed);
        }
        if answer.extensions().get::<Relayed>().is_some()
            || answer.headers().contains_key("fly-replay")
        {
            self.forwarded_count.fetch_add(1, Ordering::Relaxed);
        } else {
            self.note_own(answer);
        }
    }

    /// Counts a response that this node has made.
    pub(super) fn note_own(&self, answer: &Answer) {
        if !answer.status().is_server_error() {
            self.served_count.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) fn run(&self, is_endless: bool) -> Option<Running> {
        (!is_endless).then(|| self.running.clone())
    }

    pub(super) fn read(&self) -> Requests {
        Requests {
            begun_count: self.begun_count.load(Ordering::Relaxed),
            running_count: Arc::strong_count(&self.running) - 1,
            response_count: self.response_count.load(Ordering::Relaxed),
            error_count: self.error_count.load(Ordering::Relaxed),
            forwarded_count: self.forwarded_count.load(Ordering::Relaxed),
            response_us: self.response_us.load(Ordering::Relaxed),
            served_count: self.served_count.load(Ordering::Relaxed),
        }
    }
}
