//! Keeps the buffers of hyper small, unless the memory budget has room for larger ones.
//!
//! hyper begins with a buffer of 8 KiB, and doubles it whenever a read fills it (`ReadStrategy` in
//! proto/h1/io.rs). Its own maximum also bounds the heads of messages, so it cannot be lowered. A
//! read that stays one byte short keeps the buffer as it is.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_util::future::BoxFuture;
use hyper::Uri;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tower_service::Service;

use super::kernel_buffer::{self, KernelBuffer};
use super::{Claim, MemoryBudget, Part, Use};
use crate::{Connector, Stream};

/// The longest read that needs no part of its own.
pub const NARROW_LEN: usize = (8 << 10) - 1;
const WIDEST_LEN: usize = (256 << 10) - 1;
/// The buffers of one transfer: one is read into, one waits in hyper's channel, one in the proxy,
/// and one is written.
const BUFFER_COUNT: usize = 4;

/// The longest read of one connection.
#[derive(Debug)]
pub struct ReadLimit {
    len: usize,
    claim: Arc<Claim>,
    parts: Vec<Part>,
}

impl ReadLimit {
    /// Begins with narrow reads.
    #[must_use]
    pub fn new(claim: Arc<Claim>) -> ReadLimit {
        ReadLimit {
            len: NARROW_LEN,
            claim,
            parts: Vec::new(),
        }
    }

    /// Reads within the limit. A read that reaches the limit doubles it, if there is room.
    pub fn poll_read(
        &mut self,
        io: Pin<&mut impl AsyncRead>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut limited = buf.take(self.len);
        let start = limited.filled().as_ptr();
        ready!(io.poll_read(cx, &mut limited))?;
        assert_eq!(start, limited.filled().as_ptr(), "the buffer was replaced");
        let len = limited.filled().len();
        // SAFETY: `limited` is the unfilled part of `buf`, and the read has filled so much of it.
        unsafe { buf.assume_init(len) };
        buf.advance(len);
        if len == self.len
            && len < WIDEST_LEN
            && let Some(part) = self.claim.try_take(Use::Speed, BUFFER_COUNT * (len + 1))
        {
            self.parts.push(part);
            self.len = 2 * len + 1;
        }
        Poll::Ready(Ok(()))
    }
}

/// Opens connections that have a [`ReadLimit`], for a pool of hyper's.
#[derive(Debug, Clone)]
pub struct LimitedConnector {
    connector: Connector,
    budget: Arc<MemoryBudget>,
    grows_buffer: bool,
}

impl LimitedConnector {
    /// Leaves the buffers to the kernel, because a long round trip needs large ones.
    #[must_use]
    pub fn new(connector: Connector, budget: Arc<MemoryBudget>) -> LimitedConnector {
        LimitedConnector {
            connector,
            budget,
            grows_buffer: false,
        }
    }

    /// Keeps the kernel's buffer for received bytes small.
    #[must_use]
    pub fn with_small_buffer(mut self) -> LimitedConnector {
        self.connector = (self.connector).with_receive_buffer(kernel_buffer::FIRST_LEN / 2);
        self
    }

    /// Lets that small buffer grow for a fast client. Only the close gives the memory back.
    #[must_use]
    pub fn with_growing_buffer(mut self) -> LimitedConnector {
        if !kernel_buffer::begins_small() {
            return self.with_small_buffer();
        }
        self.grows_buffer = true;
        self
    }
}

/// Such a connection.
pub struct Limited {
    stream: Stream,
    limit: ReadLimit,
    buffer: Option<KernelBuffer>,
    /// A write has taken the socket's error, so a read would take the reset for an orderly end
    /// (`sock_error` in `tcp_sendmsg_locked`, net/ipv4/tcp.c).
    was_reset: bool,
}

impl Limited {
    /// Returns the claim that pays for its larger buffers.
    #[must_use]
    pub fn claim(&self) -> Arc<Claim> {
        self.limit.claim.clone()
    }

    /// Discards what a closed server no longer takes. It may have responded before the request's
    /// end (RFC 9112, 9.5), and hyper drops that response at a failed write. The reads show the
    /// close.
    fn unless_closed(&mut self, written: io::Result<usize>, len: usize) -> io::Result<usize> {
        written.or_else(|error| {
            self.was_reset |= error.kind() == io::ErrorKind::ConnectionReset;
            match error.kind() {
                io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset => Ok(len),
                _ => Err(error),
            }
        })
    }
}

impl Service<Uri> for LimitedConnector {
    type Response = TokioIo<Limited>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<TokioIo<Limited>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.connector.poll_ready(cx)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let (opening, claim) = (self.connector.call(uri), self.budget.claim());
        let grows_buffer = self.grows_buffer;
        Box::pin(async move {
            let stream = opening.await?.into_inner();
            let buffer = match &stream {
                Stream::Plain(tcp) if grows_buffer => Some(KernelBuffer::of(tcp, claim.clone())?),
                _ => None,
            };
            Ok(TokioIo::new(Limited {
                stream,
                limit: ReadLimit::new(claim),
                buffer,
                was_reset: false,
            }))
        })
    }
}

impl AsyncRead for Limited {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (this, before) = (self.get_mut(), buf.filled().len());
        let polled = this.limit.poll_read(Pin::new(&mut this.stream), cx, buf);
        let len = buf.filled().len() - before;
        if let (Some(buffer), Stream::Plain(tcp)) = (&mut this.buffer, &mut this.stream) {
            match polled {
                Poll::Ready(_) => buffer.count_read(len),
                Poll::Pending => buffer.note_empty(tcp),
            }
        }
        ready!(polled)?;
        Poll::Ready(match this.was_reset && len == 0 && buf.remaining() > 0 {
            true => Err(io::ErrorKind::ConnectionReset.into()),
            false => Ok(()),
        })
    }
}

impl AsyncWrite for Limited {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, buf);
        written.map(|written| self.unless_closed(written, buf.len()))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        let len = bufs.iter().map(|buf| buf.len()).sum();
        written.map(|written| self.unless_closed(written, len))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl Connection for Limited {
    fn connected(&self) -> Connected {
        self.stream.connected()
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};

    use super::*;

    #[tokio::test]
    async fn a_reset_that_a_write_has_met_is_no_orderly_end_of_the_response() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let tcp = tokio::net::TcpStream::connect(listener.local_addr().unwrap());
        let (mut tcp, mut server) = (tcp.await.unwrap(), listener.accept().unwrap().0);
        tcp.write_all(b"unread").await.unwrap();
        server.peek(&mut [0]).unwrap();
        server.write_all(b"half").unwrap();
        // With unread bytes, the close is a reset.
        drop(server);
        tcp.ready(Interest::ERROR).await.unwrap();
        let mut limited = Limited {
            stream: Stream::Plain(tcp.into()),
            limit: ReadLimit::new(Arc::new(MemoryBudget::new(1 << 20, 0)).claim()),
            buffer: None,
            was_reset: false,
        };
        limited.write_all(b"more").await.unwrap();
        let mut response = Vec::new();
        let error = limited.read_to_end(&mut response).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
        assert_eq!(response, b"half");
    }
}
