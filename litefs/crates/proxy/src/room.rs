//! Bounds the memory that this node's requests take in trunks.
//!
//! The kernel holds what is unread of a connection, but h2 holds what is unread of a pipe on the
//! heap, up to the pipe's window. A request that finds no room goes by a connection of its own.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::peer::WIDE_FROM;
use litefs_net::trunk::PIPE_WINDOW;

/// Requests in trunks at a time. Each may have a window of its response unread on this node.
const MAX_REQUESTS: usize = 64;
/// Bytes of their long bodies, which may all be unread on the other node.
const MAX_BODIES_LEN: usize = 4 << 20;

/// The room in the trunks to all nodes.
pub(super) struct Room {
    requests: Arc<Semaphore>,
    bodies: Arc<Semaphore>,
}

/// The room of one request, until it is dropped.
pub(super) type Seat = [OwnedSemaphorePermit; 2];

impl Room {
    /// Makes the room for windows of `len` bytes in all.
    pub(super) fn new(len: usize) -> Room {
        let request_count = MAX_REQUESTS.min(len / PIPE_WINDOW as usize);
        Room {
            requests: Arc::new(Semaphore::new(request_count)),
            bodies: Arc::new(Semaphore::new(MAX_BODIES_LEN)),
        }
    }

    /// Takes room for a request with a body of this length. An unknown length counts as a window.
    pub(super) fn take(&self, body_len: Option<u64>) -> Option<Seat> {
        let len = match body_len {
            Some(..=WIDE_FROM) => 0,
            Some(len) => u32::try_from(len).ok()?,
            None => PIPE_WINDOW,
        };
        Some([
            self.requests.clone().try_acquire_owned().ok()?,
            self.bodies.clone().try_acquire_many_owned(len).ok()?,
        ])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_and_long_bodies_are_bounded_and_give_their_room_back() {
        let room = Room::new(usize::MAX);
        let fill = |len| std::iter::from_fn(|| room.take(len)).collect::<Vec<_>>();
        let chunked = fill(None);
        assert_eq!(chunked.len(), 4);
        assert!(room.take(Some(WIDE_FROM + 1)).is_none());
        assert_eq!(fill(Some(WIDE_FROM)).len(), MAX_REQUESTS - 4);
        drop(chunked);
        assert_eq!(fill(Some(512 << 10)).len(), 8);
        assert_eq!(fill(Some(0)).len(), MAX_REQUESTS);
    }
}
