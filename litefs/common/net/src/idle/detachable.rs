//! A connection that its owner can take away from hyper.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// All clones use one connection. Order of its lock: before those that the connection takes.
pub struct Detachable<T>(pub(super) Arc<Mutex<State<T>>>);

/// A handle that does not keep the connection open.
pub struct WeakDetachable<T>(Weak<Mutex<State<T>>>);

impl<T> WeakDetachable<T> {
    /// Returns the connection, unless it is closed.
    #[must_use]
    pub fn upgrade(&self) -> Option<Detachable<T>> {
        self.0.upgrade().map(Detachable)
    }
}

pub(super) struct State<T> {
    io: Option<T>,
    pub(super) turn: LastEvent,
    unread: Bytes,
    /// A copy of all bytes that were read.
    pub(super) recorded: Option<Vec<u8>>,
}

/// The last thing that happened on a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LastEvent {
    Read,
    Written,
    /// hyper flushes only once its own buffer is empty (`Buffered::poll_flush`).
    Flushed,
    /// The next write is a stand-in for a request, and is discarded. Reads wait for it.
    Muted,
}

impl<T> Clone for Detachable<T> {
    fn clone(&self) -> Self {
        Detachable(self.0.clone())
    }
}

impl<T> Detachable<T> {
    /// Takes a connection.
    pub fn new(io: T) -> Self {
        let state = State {
            io: Some(io),
            turn: LastEvent::Read,
            unread: Bytes::new(),
            recorded: None,
        };
        Detachable(Arc::new(Mutex::new(state)))
    }

    /// Returns a weak handle.
    #[must_use]
    pub fn downgrade(&self) -> WeakDetachable<T> {
        WeakDetachable(Arc::downgrade(&self.0))
    }

    /// Takes the connection out. All clones fail from then on.
    #[must_use]
    pub fn detach(&self) -> Option<T> {
        self.0.lock().io.take()
    }

    /// Does so only if [`has_sent`](Self::has_sent) holds.
    pub(super) fn detach_if_sent(&self) -> Option<T> {
        let State { io, turn, .. } = &mut *self.0.lock();
        io.take_if(|_| *turn == LastEvent::Flushed)
    }

    /// Returns whether a message was written and flushed, and nothing was read since.
    #[must_use]
    pub fn has_sent(&self) -> bool {
        self.0.lock().turn == LastEvent::Flushed
    }

    /// Has the next reads return these bytes first.
    pub fn unread(&self, bytes: Bytes) {
        self.0.lock().unread = bytes;
    }
}

impl<T: Unpin> State<T> {
    fn io(&mut self) -> io::Result<Pin<&mut T>> {
        Ok(Pin::new(
            self.io.as_mut().ok_or(io::ErrorKind::NotConnected)?,
        ))
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Detachable<T> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (mut state, start) = (self.0.lock(), buf.filled().len());
        match state.unread.len().min(buf.remaining()) {
            _ if state.turn == LastEvent::Muted => return Poll::Pending,
            0 => ready!(state.io()?.poll_read(cx, buf))?,
            len => buf.put_slice(&state.unread.split_to(len)),
        }
        state.turn = LastEvent::Read;
        if let Some(recorded) = &mut state.recorded {
            recorded.extend_from_slice(&buf.filled()[start..]);
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Detachable<T> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.0.lock();
        if std::mem::replace(&mut state.turn, LastEvent::Written) == LastEvent::Muted {
            // hyper reads and writes in one task.
            cx.waker().wake_by_ref();
            return Poll::Ready(Ok(bufs.iter().map(|buf| buf.len()).sum()));
        }
        state.io()?.poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.lock();
        ready!(state.io()?.poll_flush(cx))?;
        if state.turn == LastEvent::Written {
            state.turn = LastEvent::Flushed;
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.lock().io()?.poll_shutdown(cx)
    }
}
