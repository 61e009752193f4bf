//! Hands a long response to hyper one chunk at a time, and ends it if its client is cut off.
//!
//! hyper would queue up to 64 KiB of each response, or 400 KiB in HTTP/2, and it polls no body
//! while its client stalls. So each chunk reports when hyper drops it, and a cut frees the body from
//! outside.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::time::Instant;

use litefs_net::memory_budget::{Claim, NARROW_LEN, Part, Use};

type BodyError = Box<dyn std::error::Error + Send + Sync>;

/// hyper gets no further chunk while it has so many bytes.
const UNSENT_LEN: usize = 4 << 10;
/// A small chunk counts as so many bytes, because of the buffer that it lies in.
const LEAST_LEN: usize = 1 << 10;

/// A body on its way to a client.
pub(super) struct Outflow<B> {
    /// `None` after a cut. Order: before the locks of marks and of the memory budget.
    body: Arc<Mutex<Option<B>>>,
    unsent: Arc<Unsent>,
}

/// The chunks that hyper has.
struct Unsent {
    claim: Arc<Claim>,
    /// Their bytes, and the task that waits for them to leave. Order: before the claim's locks.
    state: Mutex<(usize, Option<Waker>)>,
}

struct Chunk {
    bytes: Bytes,
    unsent: Arc<Unsent>,
    /// The last chunk outlives its response, and the buffers that counted for it.
    _memory: Option<Part>,
}

impl Unsent {
    fn add(self: &Arc<Self>, bytes: Bytes) -> Bytes {
        let len = bytes.len();
        let mut state = self.state.lock();
        if state.0 == 0 {
            self.claim.set_waiting(Some(Instant::now()));
        }
        state.0 += len.max(LEAST_LEN);
        drop(state);
        Bytes::from_owner(Chunk {
            bytes,
            unsent: self.clone(),
            _memory: (len > NARROW_LEN).then(|| self.claim.add(Use::Speed, len)),
        })
    }
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        let mut state = self.unsent.state.lock();
        state.0 -= self.bytes.len().max(LEAST_LEN);
        (self.unsent.claim).set_waiting((state.0 > 0).then(Instant::now));
        let waker = state.1.take();
        drop(state);
        waker.into_iter().for_each(Waker::wake);
    }
}

impl<B: Send + 'static> Outflow<B> {
    pub(super) fn new(body: B, claim: Arc<Claim>) -> Outflow<B> {
        let body = Arc::new(Mutex::new(Some(body)));
        let weak = Arc::downgrade(&body);
        // The thread that cuts may be polling a body, so it must not wait for one.
        let free = async move { drop(weak.upgrade().and_then(|body| body.lock().take())) };
        claim.on_cut(|| drop(tokio::spawn(free)));
        let state = Mutex::default();
        let unsent = Arc::new(Unsent { claim, state });
        Outflow { body, unsent }
    }

    /// Changes the body, unless it was cut off.
    pub(super) fn change(&self, change: impl FnOnce(&mut B)) {
        if let Some(body) = &mut *self.body.lock() {
            change(body);
        }
    }
}

impl<B: Body<Data = Bytes, Error = BodyError> + Unpin> Body for Outflow<B> {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        {
            let mut state = self.unsent.state.lock();
            if state.0 >= UNSENT_LEN {
                state.1 = Some(cx.waker().clone());
                return Poll::Pending;
            }
        }
        let is_cut = self.unsent.claim.poll_cut(cx).is_ready();
        let frame = match self.body.lock().as_mut().filter(|_| !is_cut) {
            Some(body) => ready!(Pin::new(body).poll_frame(cx)),
            None => Some(Err("the client stalled while memory was short".into())),
        };
        Poll::Ready(frame.map(|frame| Ok(frame?.map_data(|bytes| self.unsent.add(bytes)))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.lock().as_ref().is_some_and(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        (self.body.lock().as_ref()).map_or_else(SizeHint::default, Body::size_hint)
    }
}
