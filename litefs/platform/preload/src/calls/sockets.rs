//! Tells a call from other output, by asking the kernel.
//!
//! | output | is a call |
//! |---|---|
//! | a stream that this machine has opened | yes |
//! | a stream that was accepted | no: the proxy holds responses |
//! | a datagram, such as a metric or the look-up of a name | no |
//! | a file, a pipe, a pair of sockets; standard output and error | no, or each line of a log would wait |
//! | descriptors that go over a Unix socket | yes: Erlang has a helper start its children in this way |
//!
//! The answer "no call" is remembered, because a server is nearly always in debt. It is forgotten
//! when the descriptor is closed, and again when it is connected or becomes a copy. So it does not
//! matter that `fclose` and libuv close it unseen, unless its next socket arrives unseen too.

use core::ffi::c_int;

use crate::descriptors::Descriptors;
use crate::sys::{Call, Errno};
use crate::terms::Terms;

pub(super) const AF_UNIX: u16 = 1;
const AF_INET: u16 = 2;
const AF_INET6: u16 = 10;
pub(super) const SOCK_STREAM: usize = 1;
const SOCK_SEQPACKET: usize = 5;
const SOL_SOCKET: usize = 1;
const SO_TYPE: usize = 3;

/// The descriptors that are known to be no calls.
static HARMLESS: Descriptors = Descriptors::new();

/// The beginning of a socket's address, and its whole length. The kernel cuts the rest off.
struct Address {
    family: u16,
    port: u16,
    len: u32,
}

fn address(call: Call, fd: c_int) -> Result<Address, Errno> {
    let (mut head, mut len) = ([0_u16; 2], 4_u32);
    // SAFETY: the call writes `len` bytes at most, and then `len`.
    unsafe { call.on(fd, [&raw mut head as usize, &raw mut len as usize]) }?;
    let [family, port] = head;
    let port = u16::from_be(port);
    Ok(Address { family, port, len })
}

pub(super) fn is_stream(fd: c_int) -> bool {
    let (mut kind, mut len) = (0_u32, 4_u32);
    let (kind_at, len_at) = (&raw mut kind as usize, &raw mut len as usize);
    // SAFETY: as above.
    let asked = unsafe { Call::GETSOCKOPT.on(fd, [SOL_SOCKET, SO_TYPE, kind_at, len_at]) };
    asked.is_ok() && matches!(kind as usize, SOCK_STREAM | SOCK_SEQPACKET)
}

/// Returns whether a send on a descriptor is a call.
pub(super) fn is_call(fd: c_int, terms: &Terms) -> bool {
    // systemd gives a service a socket for its standard output.
    if matches!(fd, 1 | 2) || HARMLESS.has(fd) {
        return false;
    }
    let is_call = match address(Call::GETSOCKNAME, fd) {
        Ok(own) => is_outgoing(fd, &own, terms),
        Err(Errno::NOTSOCK) => false,
        Err(error) => return error != Errno::BADF,
    };
    if !is_call {
        HARMLESS.set(fd, true);
    }
    is_call
}

/// Learns that a descriptor is about to stand for something else.
pub(crate) fn forget(fd: c_int) {
    if HARMLESS.has(fd) {
        HARMLESS.set(fd, false);
    }
}

/// Returns whether `sendmsg` hands descriptors to another process.
///
/// # Safety
/// `message` is null, or the address of a `struct msghdr`.
pub(super) unsafe fn hands_over(fd: c_int, message: usize) -> bool {
    /// The offset of `msg_controllen`. musl has only its first four bytes.
    const CONTROL_LEN_OFFSET: usize = 40;
    // SAFETY: the caller vouches for the address.
    let control_len = || unsafe { ((message + CONTROL_LEN_OFFSET) as *const u32).read_unaligned() };
    message != 0
        && control_len() != 0
        && address(Call::GETSOCKNAME, fd).is_ok_and(|own| own.family == AF_UNIX)
        && is_stream(fd)
}

/// A stream that was accepted at a port of `ip_local_port_range` looks outgoing, unless the proxy
/// has opened it.
fn is_outgoing(fd: c_int, own: &Address, terms: &Terms) -> bool {
    let has_opened = match own.family {
        // Only a listener has a name (unix(7)).
        AF_UNIX => address(Call::GETPEERNAME, fd).is_ok_and(|peer| peer.len > 2),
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
        let waits = |it: &dyn AsRawFd| is_call(it.as_raw_fd(), &terms);
        assert_eq!(outgoing.map(waits), [true; 2]);
        assert_eq!(others.map(waits), [false; 7]);

        let (fd, any_port) = (accepted.as_raw_fd(), Terms::with("", "", [1024, u16::MAX]));
        assert!(!is_call(fd, &any_port), "the first answer is remembered");
        forget(fd);
        assert!(is_call(fd, &any_port));
        assert!(!is_call(fd, &Terms::with("", "", [1, 1023])));
    }
}
