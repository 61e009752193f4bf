//! Finds out how much of a TCP connection had arrived when the other end closed it.
//!
//! The kernel closes the sockets of a process that is killed. Its FIN acknowledges every byte that
//! had arrived (RFC 9293, 3.4), so the process cannot have read a later byte. Between regions that
//! settles the requests of a whole round trip. A reset proves nothing: its acknowledgement is not
//! processed, and earlier ones may have been delayed.

use std::io;
use std::os::fd::AsRawFd as _;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use socket2::Socket;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Counts the bytes of one connection as the kernel does.
pub(super) struct Receipt {
    /// A second descriptor, for as long as the connection is open. A leaf lock.
    socket: Mutex<Option<Socket>>,
    /// Set when the connection ends: the bytes that had arrived, if that is known.
    final_len: OnceLock<Option<u64>>,
}

impl Receipt {
    pub(super) fn new(socket: Socket) -> Arc<Receipt> {
        Arc::new(Receipt {
            socket: Mutex::new(Some(socket)),
            final_len: OnceLock::new(),
        })
    }

    /// Returns a number of bytes that were certainly written to the socket.
    pub(super) fn written_len(&self) -> u64 {
        // In this order, an acknowledgement between the two calls makes the sum too small.
        let len = |socket| Some(acknowledged_len(socket)? + unacknowledged_len(socket)?);
        self.socket.lock().as_ref().and_then(len).unwrap_or(0)
    }

    /// Returns whether the other end closed the connection with no byte after `offset`.
    pub(super) fn ended_by(&self, offset: u64) -> bool {
        matches!(self.final_len.get(), Some(Some(len)) if *len <= offset)
    }

    pub(super) fn has_ended(&self) -> bool {
        self.final_len.get().is_some()
    }

    /// Only the first call counts: Linux reports a reset once, and an orderly end after that.
    fn end(&self, is_orderly: bool) {
        self.final_len.get_or_init(|| {
            let socket = self.socket.lock().take();
            acknowledged_len(&socket.filter(|_| is_orderly)?)
        });
    }

    fn note<T>(&self, result: io::Result<T>) -> Poll<io::Result<T>> {
        if let Err(error) = &result {
            // A reset after a FIN is EPIPE, any other is ECONNRESET (`tcp_reset` in Linux).
            self.end(error.raw_os_error() == Some(libc::EPIPE));
        }
        Poll::Ready(result)
    }
}

/// Returns nothing on a kernel that does not count, such as a sandbox's.
fn acknowledged_len(socket: &Socket) -> Option<u64> {
    Some(crate::tcp_info(socket)?.tcpi_bytes_acked).filter(|len| *len > 0)
}

/// Linux answers `SIOCOUTQ`, which is `TIOCOUTQ`, with `write_seq - snd_una` (`tcp_ioctl`).
fn unacknowledged_len(socket: &Socket) -> Option<u64> {
    let mut len: libc::c_int = 0;
    // SAFETY: the descriptor is open during the call, and this request writes one `int`.
    let result = unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut len) };
    u64::try_from(len).ok().filter(|_| result == 0)
}

/// A connection that fills in its receipt before it reports its end.
pub(super) struct Receipted<T>(pub(super) T, pub(super) Arc<Receipt>);

impl<T> Drop for Receipted<T> {
    fn drop(&mut self) {
        self.1.end(false);
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Receipted<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let room = buf.remaining();
        let result = ready!(Pin::new(&mut self.0).poll_read(cx, buf));
        if result.is_ok() && room > 0 && buf.remaining() == room {
            self.1.end(true);
        }
        self.1.note(result)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Receipted<T> {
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
        let result = ready!(Pin::new(&mut self.0).poll_write_vectored(cx, bufs));
        self.1.note(result)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = ready!(Pin::new(&mut self.0).poll_flush(cx));
        self.1.note(result)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = ready!(Pin::new(&mut self.0).poll_shutdown(cx));
        self.1.note(result)
    }
}
