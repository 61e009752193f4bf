//! A connection after the upgrade: two halves of bytes, tuned for latency where it is plain TCP.

use std::io;
use std::time::Duration;

use bytes::{Buf, Bytes};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use socket2::{SockRef, Socket};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

use super::frame::WireBuf;
use litefs_net::idle::Detachable;
use litefs_net::{Stream, Tcp, tune};

/// Both halves of a connection.
pub struct Conn {
    /// Where bytes come from.
    pub read: Box<dyn AsyncRead + Send + Unpin>,
    /// Where bytes go.
    pub write: Box<dyn AsyncWrite + Send + Unpin>,
    /// A second descriptor of the TCP socket below, for its measurements and its options.
    pub socket: Option<Socket>,
}

impl std::fmt::Debug for Conn {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Conn")
    }
}

impl Conn {
    /// Takes an upgraded HTTP connection; plain TCP loses hyper's layers on the way.
    #[must_use]
    pub fn from_upgraded(upgraded: Upgraded) -> Conn {
        let (stream, read_buf) = match upgraded.downcast::<TokioIo<Stream>>() {
            Ok(parts) => (parts.io.into_inner(), parts.read_buf),
            Err(other) => match other.downcast::<TokioIo<Detachable<Stream>>>() {
                Ok(parts) => match parts.io.inner().detach() {
                    Some(stream) => (stream, parts.read_buf),
                    None => return Conn::from_io(parts.io.into_inner()),
                },
                Err(other) => return Conn::from_io(TokioIo::new(other)),
            },
        };
        let socket = match stream {
            Stream::Plain(tcp) => return Conn::from_tcp(tcp, read_buf),
            Stream::Local(_) => None,
            Stream::Tls(..) | Stream::Accepted(..) => stream.socket().ok(),
        };
        let Conn { read, write, .. } = Conn::from_io(stream);
        let read = Box::new(AsyncReadExt::chain(io::Cursor::new(read_buf), read));
        Conn {
            read,
            write,
            socket,
        }
    }

    /// Takes a TCP connection and the bytes already read from it.
    #[must_use]
    pub fn from_tcp(tcp: impl Into<Tcp>, already_read: Bytes) -> Conn {
        let tcp: Tcp = tcp.into();
        tune(&tcp);
        let socket = SockRef::from(&*tcp).try_clone().ok();
        let (read, write) = tcp.into_split();
        Conn {
            socket,
            read: if already_read.is_empty() {
                Box::new(read)
            } else {
                Box::new(AsyncReadExt::chain(io::Cursor::new(already_read), read))
            },
            write: Box::new(write),
        }
    }

    /// Takes any pair of bytes, for instance TLS.
    #[must_use]
    pub fn from_io(io: impl AsyncRead + AsyncWrite + Send + 'static) -> Conn {
        let (read, write) = tokio::io::split(io);
        Conn {
            socket: None,
            read: Box::new(read),
            write: Box::new(write),
        }
    }
}

/// Writes all of `wire`; gives up when not a byte is taken for `stall`.
///
/// # Errors
/// `TimedOut`, or what the connection says.
pub async fn write_all(
    io: &mut (impl AsyncWrite + Unpin),
    wire: &mut WireBuf,
    stall: Duration,
) -> io::Result<()> {
    while wire.has_remaining() {
        if timeout(stall, io.write_buf(wire)).await?? == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
    }
    timeout(stall, io.flush()).await?
}
