//! Detaches a connection on which this node has sent a GET.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http_body_util::Empty;
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::TRANSFER_ENCODING;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};

use super::chunks::{Chunks, decode_chunked, read_chunks};
use super::detachable::{Detachable, LastEvent};
use crate::memory_budget::Claim;

/// A GET without a body that has left, and of whose response hyper has read nothing.
pub struct Unanswered<T>(Detachable<T>);

impl<T: AsyncRead + AsyncWrite + Unpin + Send + 'static> Unanswered<T> {
    /// Detaches the connection, if that is the state of its request.
    #[must_use]
    pub fn detach(io: &Detachable<T>) -> Option<Self> {
        Some(Unanswered(Detachable::new(io.detach_if_sent()?)))
    }

    /// Waits until the response begins, or the connection ends. Safe to cancel.
    pub async fn until_answered(&mut self) {
        if let Ok(byte) = self.0.read_u8().await {
            self.0.unread(vec![byte].into());
        }
    }

    /// Reads the response, which has its [`Recording`]. The connection closes after it.
    ///
    /// # Errors
    /// The connection broke, or the response is not HTTP.
    pub async fn response(self, builder: http1::Builder) -> hyper::Result<Response<Incoming>> {
        self.0.0.lock().turn = LastEvent::Muted;
        let recording = Recording::begin(&self.0);
        let (mut sender, connection) = builder.handshake(TokioIo::new(self.0)).await?;
        tokio::spawn(connection);
        let response = sender.send_request(Request::new(Empty::<Bytes>::new()));
        Ok(recording.add_to(response.await?))
    }
}

/// Copies the bytes that hyper reads of a response, so that its body can be read without hyper.
pub struct Recording<T>(Detachable<T>);

impl<T> Drop for Recording<T> {
    fn drop(&mut self) {
        self.0.0.lock().recorded = None;
    }
}

impl<T: AsyncRead + Unpin + Send + 'static> Recording<T> {
    /// Call this before the request is sent.
    #[must_use]
    pub fn begin(io: &Detachable<T>) -> Self {
        io.0.lock().recorded = Some(Vec::new());
        Recording(io.clone())
    }

    /// Ends, unless the response is an event stream. Call [`events`](Self::events) on that before
    /// its body is read, or the copy grows with it.
    pub fn add_to<B>(self, mut response: Response<B>) -> Response<B> {
        if super::is_event_stream(&response) {
            response.extensions_mut().insert(Arc::new(self));
        }
        response
    }

    /// Detaches the body of a recorded event stream. One with an unusual head stays with hyper.
    pub fn events<B>(response: &mut Response<B>, claim: Option<&Arc<Claim>>) -> Option<Chunks> {
        let this = response.extensions_mut().remove::<Arc<Self>>()?;
        let is_chunked = match response
            .headers()
            .get_all(TRANSFER_ENCODING)
            .iter()
            .next_back()
        {
            Some(coding) => coding
                .as_bytes()
                .eq_ignore_ascii_case(b"chunked")
                .then_some(true)?,
            None => false,
        };
        let head_len = head_len(this.0.0.lock().recorded.as_ref()?)?;
        let rest = read_chunks(this.0.detach()?, claim.cloned());
        let first = Bytes::copy_from_slice(&this.0.0.lock().recorded.take()?[head_len..]);
        let first = (!first.is_empty()).then_some(io::Result::Ok(first));
        let bytes = stream::iter(first).chain(rest);
        Some(match is_chunked {
            true => decode_chunked(bytes),
            false => bytes.boxed(),
        })
    }
}

/// Returns nothing if an interim response came first. A line may lack its CR (RFC 9112, 2.2).
fn head_len(bytes: &[u8]) -> Option<usize> {
    let is_end =
        |len: &usize| bytes[..*len].ends_with(b"\n\r\n") || bytes[..*len].ends_with(b"\n\n");
    (bytes.get(8..12)? == b" 200").then(|| (0..=bytes.len()).find(is_end))?
}
