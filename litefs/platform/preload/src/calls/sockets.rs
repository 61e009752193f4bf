//! Tells a call from other output. It asks the kernel, so `dup`, `fork` and `close` need no care.
//!
//! | output | is a call |
//! |---|---|
//! | a stream that this machine has opened | yes |
//! | a stream that was accepted | no: the proxy holds responses |
//! | a datagram, such as a metric or the look-up of a name | no |
//! | a file, a pipe, a pair of sockets; standard output and error | no, or each line of a log would wait |

use core::ffi::c_int;

use crate::sys::Call;
use crate::terms::Terms;

pub(super) const AF_UNIX: u16 = 1;
const AF_INET: u16 = 2;
const AF_INET6: u16 = 10;
pub(super) const SOCK_STREAM: usize = 1;
const SOCK_SEQPACKET: usize = 5;
const SOL_SOCKET: usize = 1;
const SO_TYPE: usize = 3;

/// The beginning of a socket's address, and its whole length. The kernel cuts the rest off.
struct Address {
    family: u16,
    port: u16,
    len: u32,
}

fn address(call: Call, fd: c_int) -> Option<Address> {
    let (mut head, mut len) = ([0_u16; 2], 4_u32);
    // SAFETY: the call writes `len` bytes at most, and then `len`.
    unsafe { call.on(fd, [&raw mut head as usize, &raw mut len as usize]) }.ok()?;
    let [family, port] = head;
    let port = u16::from_be(port);
    Some(Address { family, port, len })
}

pub(super) fn is_stream(fd: c_int) -> bool {
    let (mut kind, mut len) = (0_u32, 4_u32);
    let (kind_at, len_at) = (&raw mut kind as usize, &raw mut len as usize);
    // SAFETY: as above.
    let asked = unsafe { Call::GETSOCKOPT.on(fd, [SOL_SOCKET, SO_TYPE, kind_at, len_at]) };
    asked.is_ok() && matches!(kind as usize, SOCK_STREAM | SOCK_SEQPACKET)
}

/// Returns whether a send on a descriptor is a call. A stream that was accepted at a port of
/// `ip_local_port_range` looks like one, unless the proxy has opened it.
pub(super) fn is_outgoing(fd: c_int, terms: &Terms) -> bool {
    // systemd gives a service a socket for its standard output.
    let own = (!matches!(fd, 1 | 2)).then(|| address(Call::GETSOCKNAME, fd));
    let Some(own) = own.flatten() else {
        return false;
    };
    let has_opened = match own.family {
        // Only a listener has a name (unix(7)).
        AF_UNIX => address(Call::GETPEERNAME, fd).is_some_and(|peer| peer.len > 2),
        // With `MSG_FASTOPEN`, the first send connects.
        AF_INET | AF_INET6 if own.port == 0 => true,
        AF_INET | AF_INET6 => {
            own.port != terms.served_port && terms.outgoing_ports().contains(&own.port)
        }
        _ => false,
    };
    has_opened && is_stream(fd)
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};
    use std::os::fd::AsRawFd;
    use std::os::unix::net::{UnixListener, UnixStream};

    use super::*;

    #[test]
    fn only_a_stream_that_this_side_has_opened_is_outgoing() {
        let dir = tempfile::tempdir().unwrap();
        let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
        let unix = UnixListener::bind(dir.path().join("s")).unwrap();
        let mut terms = Terms::with("", "", [1024, u16::MAX]);
        terms.served_port = tcp.local_addr().unwrap().port();
        let outgoing: [&dyn AsRawFd; 2] = [
            &TcpStream::connect(tcp.local_addr().unwrap()).unwrap(),
            &UnixStream::connect(dir.path().join("s")).unwrap(),
        ];
        let accepted = tcp.accept().unwrap().0;
        let others: [&dyn AsRawFd; 7] = [
            &accepted,
            &unix.accept().unwrap().0,
            &UnixStream::pair().unwrap().0,
            &UdpSocket::bind("127.0.0.1:0").unwrap(),
            &tempfile::tempfile().unwrap(),
            &std::io::pipe().unwrap().1,
            &-1,
        ];
        let is_call = |it: &dyn AsRawFd| is_outgoing(it.as_raw_fd(), &terms);
        assert_eq!(outgoing.map(is_call), [true; 2]);
        assert_eq!(others.map(is_call), [false; 7]);

        let fd = accepted.as_raw_fd();
        assert!(is_outgoing(fd, &Terms::with("", "", [1024, u16::MAX])));
        assert!(!is_outgoing(fd, &Terms::with("", "", [1, 1023])));
    }
}
