//! Serves a forwarded GET without hyper while it is idle (`net::idle`).
//!
//! A node sends no further request before it has a response. So hyper has no unread bytes when it
//! is dropped, and any byte or end from that node means that the client has left.

use std::future::{pending, poll_fn};
use std::io;
use std::task::Poll;

use axum::body::{Body, Bytes, HttpBody as _};
use axum::response::Response;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use hyper::body::Incoming;
use hyper::{Method, Request, Version, header};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use litefs_net::as_last;
use litefs_net::idle::{AFTER, Detachable, is_event_stream};

/// Makes a new instance of hyper ask for the response. The other node drops unwanted trailers.
const STAND_IN: &[u8] = b"GET / HTTP/1.1\r\nTE: trailers\r\n\r\n";

/// Passes work between the service of a connection and the loop around it. One task polls both, so
/// nothing needs a waker. Order of the locks: before that of the connection.
#[derive(Default)]
pub(super) struct Idle {
    work: Mutex<Option<Work>>,
    response: Mutex<Option<Box<Response>>>,
}

enum Work {
    Response(BoxFuture<'static, Response>),
    Events(Body),
}

/// Returns whether [`STAND_IN`] can take the place of this request.
pub(super) fn may_idle(request: &Request<Incoming>) -> bool {
    let is_te = |option: &[u8]| option.eq_ignore_ascii_case(b"te");
    request.method() == Method::GET
        && request.version() == Version::HTTP_11
        && request.body().is_end_stream()
        && request
            .headers()
            .get(header::CONNECTION)
            .is_none_or(|it| is_te(it.as_bytes()))
}

impl Idle {
    /// Returns the response if it comes soon. Otherwise [`serve`](Idle::serve) takes over.
    pub(super) async fn wait_for(&self, mut response: BoxFuture<'static, Response>) -> Response {
        if let Ok(response) = tokio::time::timeout(AFTER, &mut response).await {
            return response;
        }
        *self.work.lock() = Some(Work::Response(response));
        pending().await
    }

    /// Returns the response for the stand-in, if that is the current request.
    pub(super) fn take_response(&self) -> Option<Response> {
        self.response.lock().take().map(|response| *response)
    }

    /// Leaves only the head of an event stream to hyper, and then calls `detached`.
    pub(super) fn detach_events(
        &self,
        mut response: Response,
        detached: impl FnOnce(),
    ) -> Response {
        if !is_event_stream(&response) {
            return response;
        }
        let endless = Body::from_stream(stream::pending::<io::Result<Bytes>>());
        *self.work.lock() = Some(Work::Events(std::mem::replace(
            response.body_mut(),
            endless,
        )));
        detached();
        as_last(response)
    }

    /// Serves a connection with one instance of hyper after the other. Idle work goes on in
    /// `runtime`, so that Raft's heartbeats do not wait behind a message to all clients.
    pub(super) async fn serve<
        T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
        F: Future<Output = ()>,
    >(
        &self,
        mut io: Detachable<T>,
        hyper: impl Fn(Detachable<T>) -> F,
        runtime: impl Fn() -> Handle,
    ) {
        loop {
            let is_due = |work: &mut Work| matches!(work, Work::Response(_)) || io.has_sent();
            let next = || {
                self.work
                    .lock()
                    .take_if(is_due)
                    .map_or(Poll::Pending, Poll::Ready)
            };
            let work = tokio::select! {
                biased;
                () = Box::pin(hyper(io.clone())) => return,
                work = poll_fn(|_| next()) => work,
            };
            // The set ends its task when it is dropped.
            let mut task = JoinSet::new();
            match work {
                Work::Response(response) => {
                    task.spawn_on(response.map(|it| Some(Box::new(it))), &runtime())
                }
                // The other node reports a failure.
                Work::Events(body) => {
                    task.spawn_on(send_events(body, io.clone()).map(|_| None), &runtime())
                }
            };
            tokio::select! {
                ended = task.join_next() => match ended {
                    Some(Ok(Some(response))) => *self.response.lock() = Some(response),
                    _ => return,
                },
                _ = io.read_u8() => return,
            }
            io.unread(Bytes::from_static(STAND_IN));
        }
    }
}

/// Writes a body in the chunked coding (RFC 9112, 7.1). One that fails lacks the last chunk.
async fn send_events(body: Body, mut io: impl AsyncWrite + Unpin) -> io::Result<()> {
    let mut chunks = body.into_data_stream();
    loop {
        let next = chunks.next().await;
        let Some(chunk) = next.transpose().map_err(io::Error::other)? else {
            io.write_all(b"0\r\n\r\n").await?;
            return io.shutdown().await;
        };
        if !chunk.is_empty() {
            let coded = [format!("{:x}\r\n", chunk.len()).as_bytes(), &chunk, b"\r\n"].concat();
            io.write_all(&coded).await?;
            drop(coded);
            io.flush().await?;
        }
    }
}
