//! One stream of a mux connection, as a connection.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker, ready};

use bytes::{BufMut as _, Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use h2::server::SendResponse;
use h2::{FlowControl, Reason, RecvStream, SendStream};
use hyper::{Request, Response};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::client::Shared;

/// A read or write of this length is taken for part of a large transfer.
const BULK_LEN: usize = 4 << 10;

/// A connection within a mux connection. Each end sends the head of its stream with its first
/// bytes, so that both share a packet: a quiet TCP connection may send only ten packets in a round
/// trip.
pub struct Pipe {
    sending: Sending,
    receiving: Receiving,
    unread: Bytes,
    is_read_to_end: bool,
    /// Only the end that opened the pipe has it.
    fate: Option<Arc<Fate>>,
}

enum Sending {
    Request(SendRequest<Bytes>, &'static str),
    Response(SendResponse<Bytes>),
    Data(SendStream<Bytes>),
    Ended,
}

enum Receiving {
    /// Nothing was sent yet. The waker is that of a read.
    Nothing(Option<Waker>),
    Response(ResponseFuture),
    Data(RecvStream),
}

/// Tells what has become of a pipe.
pub struct Fate {
    mux: Arc<Shared>,
    /// All bytes of the pipe come after so many bytes of the TCP connection.
    offset: u64,
    is_unread: AtomicBool,
    /// From the first bytes of the other end until the pipe is dropped. Order: before the lock of h2.
    flow: Mutex<Option<FlowControl>>,
}

impl Fate {
    /// Returns the bytes that have arrived, and lie on the heap until the pipe is read.
    #[must_use]
    pub fn backlog_len(&self) -> usize {
        self.flow
            .lock()
            .as_ref()
            .map_or(0, FlowControl::used_capacity)
    }

    /// Returns whether it is certain that the other node has read nothing of the pipe.
    #[must_use]
    pub fn is_unread(&self) -> bool {
        self.is_unread.load(Ordering::Acquire) || self.mux.receipt.ended_by(self.offset)
    }
}

impl Pipe {
    pub(super) fn open(
        sender: SendRequest<Bytes>,
        path: &'static str,
        mux: Arc<Shared>,
    ) -> (Pipe, Arc<Fate>) {
        let fate = Arc::new(Fate {
            offset: mux.receipt.written_len(),
            mux,
            is_unread: AtomicBool::new(false),
            flow: Mutex::default(),
        });
        let pipe = Pipe {
            sending: Sending::Request(sender, path),
            receiving: Receiving::Nothing(None),
            unread: Bytes::new(),
            is_read_to_end: false,
            fate: Some(fate.clone()),
        };
        (pipe, fate)
    }

    pub(super) fn accepted(body: RecvStream, response: SendResponse<Bytes>) -> Pipe {
        Pipe {
            sending: Sending::Response(response),
            receiving: Receiving::Data(body),
            unread: Bytes::new(),
            is_read_to_end: false,
            fate: None,
        }
    }

    fn note_unread(&self) {
        if let Some(fate) = &self.fate {
            fate.is_unread.store(true, Ordering::Release);
        }
    }

    fn note_len(&self, len: usize) {
        if let Some(fate) = self.fate.as_ref().filter(|_| len >= BULK_LEN) {
            fate.mux.note_bulk();
        }
    }

    /// Sends the head of the stream, unless it was sent.
    fn begin(&mut self) -> io::Result<()> {
        match &mut self.sending {
            Sending::Request(sender, path) => {
                let request = Request::post(format!("http://node{path}")).body(());
                let sent = sender.send_request(request.map_err(io::Error::other)?, false);
                let sent = sent.inspect_err(|_| self.note_unread());
                let (response, data) = sent.map_err(io::Error::other)?;
                self.sending = Sending::Data(data);
                let before = std::mem::replace(&mut self.receiving, Receiving::Response(response));
                if let Receiving::Nothing(Some(reader)) = before {
                    reader.wake();
                }
            }
            Sending::Response(response) => {
                let data = response.send_response(Response::new(()), false);
                self.sending = data.map_or(Sending::Ended, Sending::Data);
            }
            Sending::Data(_) | Sending::Ended => {}
        }
        Ok(())
    }

    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, h2::Error>> {
        loop {
            match &mut self.receiving {
                Receiving::Nothing(reader) => {
                    *reader = Some(cx.waker().clone());
                    return Poll::Pending;
                }
                Receiving::Response(response) => {
                    let response = ready!(Pin::new(response).poll(cx)).inspect_err(|error| {
                        // h2 gives a GOAWAY only to the streams after its last one. Neither
                        // those nor refused ones were processed (RFC 9113, 8.7).
                        let is_refused = error.reason() == Some(Reason::REFUSED_STREAM);
                        let is_late =
                            error.is_go_away() && error.reason() == Some(Reason::NO_ERROR);
                        if error.is_remote() && (is_refused || is_late) {
                            self.note_unread();
                        }
                    });
                    let mut data = response?.into_body();
                    if let Some(fate) = &self.fate {
                        *fate.flow.lock() = Some(data.flow_control().clone());
                    }
                    self.receiving = Receiving::Data(data);
                }
                Receiving::Data(data) => {
                    let chunk = ready!(data.poll_data(cx)).transpose()?;
                    // This fails only on a stream that has ended.
                    let _ = (data.flow_control())
                        .release_capacity(chunk.as_ref().map_or(0, Bytes::len));
                    return Poll::Ready(Ok(chunk));
                }
            }
        }
    }

    /// Discards bytes that the other end no longer wants. An error would hide a response that came
    /// early, so the next read reports a stream that broke. After the last read, the write must.
    fn discard(&self, len: usize) -> Poll<io::Result<usize>> {
        Poll::Ready(match self.is_read_to_end && len > 0 {
            true => Err(io::ErrorKind::BrokenPipe.into()),
            false => Ok(len),
        })
    }

    fn end(&mut self) {
        if let Sending::Data(data) = &mut self.sending {
            // A stream that was reset has ended too.
            let _ = data.send_data(Bytes::new(), true);
            self.sending = Sending::Ended;
        }
    }
}

impl Drop for Pipe {
    /// Lets the bytes go out that are written. h2 would cancel an open stream.
    fn drop(&mut self) {
        self.end();
        if let Some(fate) = &self.fate {
            *fate.flow.lock() = None;
        }
    }
}

impl AsyncRead for Pipe {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.unread.is_empty() {
            let Some(chunk) = ready!(self.poll_chunk(cx)).map_err(io::Error::other)? else {
                self.is_read_to_end = true;
                return Poll::Ready(Ok(()));
            };
            self.note_len(chunk.len());
            self.unread = chunk;
        }
        let len = self.unread.len().min(buf.remaining());
        buf.put_slice(&self.unread.split_to(len));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Pipe {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let len = bufs.iter().map(|buf| buf.len()).sum();
        self.begin()?;
        self.note_len(len);
        let (Sending::Data(data), 1..) = (&mut self.sending, len) else {
            return self.discard(len);
        };
        data.reserve_capacity(len);
        while data.capacity() == 0 {
            if !matches!(ready!(data.poll_capacity(cx)), Some(Ok(_))) {
                return self.discard(len);
            }
        }
        let len = len.min(data.capacity());
        let mut chunk = BytesMut::with_capacity(len);
        for buf in bufs {
            chunk.put_slice(&buf[..buf.len().min(len - chunk.len())]);
        }
        match data.send_data(chunk.freeze(), false) {
            Ok(()) => Poll::Ready(Ok(len)),
            Err(_) => self.discard(len),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.begin()?;
        self.end();
        Poll::Ready(Ok(()))
    }
}
