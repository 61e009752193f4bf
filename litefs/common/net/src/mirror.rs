//! Refuses a connection that has reached its own socket.
//!
//! While nothing listens on a local port, the kernel may choose that port as the source. TCP then
//! connects the socket to itself (simultaneous open, RFC 9293, 3.5). That looks like a server, and
//! its TIME-WAIT keeps the real one from binding the port for a minute.

use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use socket2::SockRef;

/// Passes a new connection on, unless it leads to itself.
///
/// # Errors
/// It does, so nothing listens. Its port is free again.
pub fn unless_mirrored<T: AsFd>(tcp: T) -> io::Result<T> {
    let socket = SockRef::from(&tcp);
    let ends = socket.local_addr().ok().zip(socket.peer_addr().ok());
    if ends.is_none_or(|(local, peer)| local != peer) {
        return Ok(tcp);
    }
    // The close is then a reset, which leaves no TIME-WAIT (`__tcp_close` in net/ipv4/tcp.c).
    socket.set_linger(Some(Duration::ZERO))?;
    Err(io::ErrorKind::ConnectionRefused.into())
}

#[cfg(test)]
mod tests {
    use std::net::{SocketAddr, TcpListener, TcpStream};

    use socket2::{Domain, Socket, Type};

    use super::*;

    #[test]
    fn a_connection_to_itself_is_refused_and_leaves_its_port_to_the_server() {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket
            .bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into())
            .unwrap();
        let address = socket.local_addr().unwrap();
        socket.connect(&address).unwrap();
        let error = unless_mirrored(socket).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
        let server = TcpListener::bind(address.as_socket().unwrap()).unwrap();
        unless_mirrored(TcpStream::connect(server.local_addr().unwrap()).unwrap()).unwrap();
    }
}
