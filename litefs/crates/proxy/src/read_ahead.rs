//! The body of a response, of which the proxy may have read a part before the head leaves.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};

use super::body::KEPT_LEN;

type Next = Result<Frame<Bytes>, hyper::Error>;

pub(super) struct ReadAhead {
    read: VecDeque<Next>,
    /// `None` once its end has been read.
    rest: Option<Incoming>,
}

impl From<Incoming> for ReadAhead {
    fn from(body: Incoming) -> ReadAhead {
        ReadAhead {
            read: VecDeque::new(),
            rest: Some(body),
        }
    }
}

impl ReadAhead {
    /// Reads to the end, but not much more than 128 KiB. Nothing is lost if it is cancelled.
    pub(super) async fn fill(&mut self) {
        let mut len = 0;
        while let Some(rest) = self.rest.as_mut().filter(|_| len < KEPT_LEN) {
            let next = std::future::poll_fn(|cx| Pin::new(&mut *rest).poll_frame(cx)).await;
            match &next {
                Some(Ok(frame)) => len += frame.data_ref().map_or(0, Bytes::len),
                _ => self.rest = None,
            }
            self.read.extend(next);
        }
    }
}

impl Body for ReadAhead {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Next>> {
        match (self.read.pop_front(), &mut self.rest) {
            (None, Some(rest)) => Pin::new(rest).poll_frame(cx),
            (next, _) => Poll::Ready(next),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.read.is_empty() && self.rest.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        match &self.rest {
            Some(rest) if self.read.is_empty() => rest.size_hint(),
            _ => SizeHint::default(),
        }
    }
}
