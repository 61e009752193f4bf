//! An open connection of any kind.

use std::io;
use std::os::fd::AsRawFd;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use hyper_util::client::legacy::connect::{Connected, Connection};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsStream;

use super::{ServerTls, Tcp};
use litefs_security::Session;

/// Unsent bytes that the kernel may hold. Live records wait behind no more than this.
const NOTSENT_LOWAT: u32 = 256 << 10;

/// A connection to or from a node.
pub enum Stream {
    /// TCP without TLS.
    Plain(Tcp),
    /// TLS. No byte passes once the session is revoked; a command has no session.
    Tls(Box<TlsStream<Tcp>>, Option<Arc<Session>>),
    /// The same at the end that has accepted the connection.
    Accepted(Box<ServerTls>, Arc<Session>),
    /// The node's Unix socket.
    Local(UnixStream),
}

trait Io: AsyncRead + AsyncWrite + Unpin {}
impl<T: AsyncRead + AsyncWrite + Unpin> Io for T {}

impl Stream {
    /// Sets a connection up for replication: see [`tune`].
    pub fn tune(&self) {
        match self {
            Stream::Plain(tcp) => tune(tcp),
            Stream::Tls(tls, _) => tune(tls.get_ref().0),
            Stream::Accepted(tls, _) => tune(&tls.io),
            Stream::Local(_) => {}
        }
    }

    /// Returns a second descriptor of the socket, for its options and counters.
    ///
    /// # Errors
    /// The process has no descriptor to spare.
    pub fn socket(&self) -> io::Result<socket2::Socket> {
        match self {
            Stream::Plain(tcp) => socket2::SockRef::from(&**tcp).try_clone(),
            Stream::Tls(tls, _) => socket2::SockRef::from(&**tls.get_ref().0).try_clone(),
            Stream::Accepted(tls, _) => socket2::SockRef::from(&*tls.io).try_clone(),
            Stream::Local(unix) => socket2::SockRef::from(unix).try_clone(),
        }
    }

    fn io(&mut self) -> io::Result<Pin<&mut dyn Io>> {
        let io: &mut dyn Io = match self {
            Stream::Plain(tcp) => tcp,
            Stream::Local(unix) => unix,
            Stream::Accepted(tls, session) => {
                session.check()?;
                tls
            }
            Stream::Tls(tls, session) => {
                if let Some(session) = session {
                    session.check()?;
                }
                tls
            }
        };
        Ok(Pin::new(io))
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Poll::Ready(match ready!(self.io()?.poll_read(cx, buf)) {
            // rustls reports an end without `close_notify` so. HTTP bodies and the frames of the
            // stream have lengths, and their readers notice a truncation.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
            result => result,
        })
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.io()?.poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.io()?.poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io()?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io()?.poll_shutdown(cx)
    }
}

impl Connection for Stream {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

/// Turns off Nagle's delay and bounds what the kernel queues. A socket that refuses is only slower.
pub fn tune(tcp: &TcpStream) {
    let _ = tcp.set_nodelay(true);
    // `/events` may be silent for hours. Only these probes find a client that has vanished.
    let probes = socket2::TcpKeepalive::new().with_time(std::time::Duration::from_secs(15));
    let _ = socket2::SockRef::from(tcp).set_tcp_keepalive(&probes);
    let _ = socket2::SockRef::from(tcp).set_tcp_notsent_lowat(NOTSENT_LOWAT);
}

/// Returns the kernel's measurements of a connection.
pub fn tcp_info(socket: &socket2::Socket) -> Option<libc::tcp_info> {
    // SAFETY: the struct has only integers, for which zero is valid.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut len = libc::socklen_t::try_from(size_of_val(&info)).ok()?;
    // SAFETY: the descriptor is open, and the kernel writes at most `len` bytes into `info`.
    // Neither socket2 nor rustix has a call for this option.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            (&raw mut info).cast(),
            &raw mut len,
        )
    };
    (result == 0).then_some(info)
}
