//! Bounds the memory that this node's requests take in mux connections.
//!
//! The kernel holds what is unread of a connection, but h2 holds what is unread of a pipe on the
//! heap, up to the pipe's window. A request that finds no room goes by a connection of its own.
//!
//! A long poll would keep its slot from the pages. So a request whose response is late gives the
//! slot up. The unread bytes of that response need a slot again, or else memory of clients.
//! Without either, it is cut off.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use hyper::Response;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use litefs_net::idle::AFTER;
use litefs_net::memory_budget::{Claim, NARROW_LEN, Use};
use litefs_net::mux::{PIPE_WINDOW, REQUEST_WINDOW};

/// Requests in mux connections at a time. Each may have a window of its response unread on this
/// node.
const MAX_REQUESTS: usize = 64;
/// A body up to this length is not counted.
pub(super) const SHORT_LEN: u64 = 10 << 10;
/// Bytes of their long bodies, which may all be unread on the other node. Two uploads leave room
/// for forms.
const MAX_BODIES_LEN: usize = 5 << 20;

/// The room in the mux connections to all nodes.
pub(super) struct Room {
    requests: Arc<Semaphore>,
    bodies: Arc<Semaphore>,
}

/// The room of one request, until it is dropped.
pub(super) struct MuxSlot {
    permits: [OwnedSemaphorePermit; 2],
    /// The round trip and the request's claim, if it may give the slot up.
    pub(super) if_late: Option<(Duration, Arc<Claim>)>,
}

/// Marks a response whose request gave its slot up.
#[derive(Clone)]
pub(super) struct Late;

/// Waits for a response on a pipe. The task of `connection` ends with the body of that response.
pub(super) async fn exchange<B>(
    mut slot: Option<MuxSlot>,
    backlog_len: impl Fn() -> usize + Send + 'static,
    connection: impl Future<Output: Send> + Send + 'static,
    response: impl Future<Output = hyper::Result<Response<B>>>,
) -> hyper::Result<Response<B>> {
    // The channel keeps the slot until the task ends. The request or the body reports a failure.
    let (keep, kept) = oneshot::channel();
    let mut task = tokio::spawn(async move { drop((connection.await, kept)) });
    let mut response = pin!(response);
    let in_time = match slot.as_mut().and_then(|slot| slot.if_late.take()) {
        Some((trip, claim)) => tokio::time::timeout(trip + AFTER, &mut response)
            .await
            .or(Err(claim)),
        None => Ok(response.as_mut().await),
    };
    let claim = match in_time {
        Ok(response) => return response.inspect(|_| drop(keep.send(slot))),
        Err(claim) => claim,
    };
    let slots = slot.map(|slot| slot.permits[0].semaphore().clone());
    let mut response = response.await?;
    response.extensions_mut().insert(Late);
    tokio::spawn(async move {
        let mut memory = None;
        let _slot = loop {
            drop(memory.take());
            if let Some(Ok(slot)) = slots.clone().map(Semaphore::try_acquire_owned) {
                break slot;
            }
            let len = backlog_len();
            memory = claim.try_take(Use::Read, len);
            if memory.is_none() && len > NARROW_LEN {
                claim.cut();
            }
            if tokio::time::timeout(AFTER, &mut task).await.is_ok() {
                return;
            }
        };
        drop(task.await);
    });
    Ok(response)
}

impl Room {
    /// Makes the room for windows of `len` bytes in all.
    pub(super) fn new(len: usize) -> Room {
        let request_count = MAX_REQUESTS.min(len / PIPE_WINDOW as usize);
        Room {
            requests: Arc::new(Semaphore::new(request_count)),
            bodies: Arc::new(Semaphore::new(MAX_BODIES_LEN)),
        }
    }

    /// Takes room for a request with a body of this length. At most a window of it is unread.
    pub(super) fn take(&self, body_len: Option<u64>) -> Option<MuxSlot> {
        let len = match body_len {
            Some(..=SHORT_LEN) => 0,
            Some(len) => u32::try_from(len).ok()?.min(REQUEST_WINDOW),
            None => REQUEST_WINDOW,
        };
        Some(MuxSlot {
            permits: [
                self.requests.clone().try_acquire_owned().ok()?,
                self.bodies.clone().try_acquire_many_owned(len).ok()?,
            ],
            if_late: None,
        })
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests let time pass")]
mod tests {
    use super::*;

    #[test]
    fn requests_and_long_bodies_are_bounded_and_give_their_room_back() {
        let room = Room::new(usize::MAX);
        let fill = |len| std::iter::from_fn(|| room.take(len)).collect::<Vec<_>>();
        let (chunked, forms) = (fill(None), fill(Some(512 << 10)));
        assert_eq!((chunked.len(), forms.len()), (2, 2));
        assert!(room.take(Some(SHORT_LEN + 1)).is_none());
        assert_eq!(fill(Some(SHORT_LEN)).len(), MAX_REQUESTS - 4);
        drop((chunked, forms));
        assert_eq!(fill(Some(512 << 10)).len(), 10);
        assert_eq!(fill(Some(6 << 20)).len(), 2);
        assert_eq!(fill(Some(0)).len(), MAX_REQUESTS);
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_poll_has_no_slot_until_its_response_begins() {
        for (delay, is_kept) in [(AFTER / 2, true), (99 * AFTER, false)] {
            let room = Room::new(PIPE_WINDOW as usize);
            let claim = Arc::<litefs_net::memory_budget::MemoryBudget>::default().claim();
            let mut slot = room.take(Some(0)).unwrap();
            slot.if_late = Some((Duration::ZERO, claim));
            let response = async {
                tokio::time::sleep(delay).await;
                assert_eq!(room.take(Some(0)).is_none(), is_kept);
                Ok(Response::new(()))
            };
            let open = std::future::pending::<()>();
            exchange(Some(slot), || 0, open, response).await.unwrap();
            tokio::time::sleep(AFTER).await;
            assert!(room.take(Some(0)).is_none());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_response_is_cut_off_only_without_memory_and_without_a_slot() {
        let all = Arc::new(litefs_net::memory_budget::MemoryBudget::new(2 << 20, 0));
        let (room, claims) = (
            Room::new(PIPE_WINDOW as usize),
            [(); 3].map(|()| all.claim()),
        );
        for claim in &claims {
            let mut slot = room.take(Some(0)).unwrap();
            slot.if_late = Some((Duration::ZERO, claim.clone()));
            let response = async {
                tokio::time::sleep(9 * AFTER).await;
                Ok(Response::new(()))
            };
            tokio::spawn(exchange(
                Some(slot),
                || 1 << 20,
                std::future::pending::<()>(),
                response,
            ));
            tokio::time::sleep(2 * AFTER).await;
        }
        tokio::time::sleep(20 * AFTER).await;
        assert_eq!(claims.map(|claim| claim.is_cut()), [false, false, true]);
    }
}
