//! The first bytes of a connection to the node: which protocol it speaks, and where it comes from.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::Response;
use hyper::header::{CONNECTION, HeaderValue};
use tokio::net::{TcpStream, UnixStream};

use super::{ServerTls, Stream, Tcp, local, tune};
use litefs_security::{Security, Session};

/// The first byte of TLS: a record of type `handshake` (RFC 8446, 5.1).
const HANDSHAKE: u8 = 22;
/// The first bytes of HTTP/2 (RFC 9113, 3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// What is known about the other end of a connection.
#[derive(Clone)]
pub enum Origin {
    /// Another machine, without TLS.
    Network,
    /// Any process of this machine: loopback without TLS, or the Unix socket.
    Machine,
    /// Root or the node's own user, on the Unix socket.
    Owner,
    /// A client of TLS, with or without a certificate.
    Tls(Arc<Session>),
}

impl Origin {
    /// Says whether the other end has the certificate of a node that was not removed.
    #[must_use]
    pub fn is_node(&self) -> bool {
        matches!(self, Origin::Tls(session) if session.is_node() && !session.is_removed())
    }
}

/// A connection that is ready for HTTP.
pub struct Admitted {
    /// The connection.
    pub stream: Stream,
    /// Its other end.
    pub origin: Origin,
    /// Whether it speaks HTTP/2.
    pub is_http2: bool,
}

/// Waits for a client's first bytes, and for its handshake. The caller bounds the time.
///
/// # Errors
/// The connection broke, or the client's certificate is not valid here.
pub async fn admit(tcp: TcpStream, from: IpAddr, security: &Arc<Security>) -> io::Result<Admitted> {
    let tcp = Tcp::counted(tcp, from);
    tune(&tcp);
    let mut first = [0];
    tcp.peek(&mut first).await?;
    if first == [HANDSHAKE] {
        let keys = security.keys();
        let tls = ServerTls::accept(tcp, keys.server.clone()).await?;
        let session = Session::new(security, &keys, &tls.tls)?;
        return Ok(Admitted {
            stream: Stream::Accepted(tls, session.clone()),
            origin: Origin::Tls(session),
            is_http2: false,
        });
    }
    let is_here = from.to_canonical().is_loopback();
    Ok(Admitted {
        // A refusal ends a connection of HTTP/1.1. One of HTTP/2 would stay open.
        is_http2: is_here && begins_with_http2(&tcp).await?,
        stream: Stream::Plain(tcp),
        origin: match is_here {
            true => Origin::Machine,
            false => Origin::Network,
        },
    })
}

/// Takes a client of the Unix socket.
#[must_use]
pub fn admit_local(unix: UnixStream) -> Admitted {
    Admitted {
        origin: match local::is_root_or_same_user(&unix) {
            true => Origin::Owner,
            false => Origin::Machine,
        },
        stream: Stream::Local(unix),
        is_http2: false,
    }
}

/// Looks at a client's first bytes, and leaves them unread.
///
/// # Errors
/// The connection broke.
pub async fn begins_with_http2(tcp: &TcpStream) -> io::Result<bool> {
    let mut first = [0; PREFACE.len()];
    let mut pause = Duration::from_millis(5);
    loop {
        let n = tcp.peek(&mut first).await?;
        if n == 0 || !PREFACE.starts_with(&first[..n]) {
            return Ok(false);
        }
        if n == PREFACE.len() {
            return Ok(true);
        }
        // The socket is readable all the while, so nothing tells when more has come.
        #[expect(clippy::disallowed_methods, reason = "polls a socket")]
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(Duration::from_millis(200));
    }
}

/// Sets `Connection: close`, so that the connection is closed after this response.
pub fn as_last<B>(mut response: Response<B>) -> Response<B> {
    let close = HeaderValue::from_static("close");
    response.headers_mut().insert(CONNECTION, close);
    response
}
