//! Tells a claim of each write that its client's socket accepts.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::Instant;

use super::Claim;

/// A body whose chunks report to a claim. `BodyExt::map_frame` would hide the body's length.
pub struct Reporting<B>(pub B, pub Option<Arc<Claim>>);

impl<B: Body<Data = Bytes> + Unpin> Body for Reporting<B> {
    type Data = Progress;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Progress>, B::Error>>> {
        let polled = Pin::new(&mut self.0).poll_frame(cx);
        polled.map_ok(|frame| frame.map_data(|bytes| Progress(bytes, self.1.clone())))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}

/// A chunk on its way to a client. A slow client takes many seconds for a long one. hyper and h2
/// advance it by the bytes of each write.
pub struct Progress(Bytes, Option<Arc<Claim>>);

impl Buf for Progress {
    fn remaining(&self) -> usize {
        self.0.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.0
    }

    fn advance(&mut self, len: usize) {
        self.0.advance(len);
        if let Some(claim) = self.1.as_ref().filter(|_| len > 0)
            && let Some(since) = &mut *claim.waits_since.lock()
        {
            *since = Instant::now();
        }
    }
}
