//! Keeps the kernel's buffer of a connection to the program small, unless the proxy empties it.
//!
//! The kernel would let the buffer of a stalled download grow to megabytes (`tcp_rmem` in tcp(7)).
//! But a busy program fills its socket only once in each turn of its loop, so a small buffer makes
//! a download slow.

use std::io;
use std::os::fd::AsRawFd as _;
use std::sync::Arc;

use socket2::{Domain, SockRef, Socket, Type};
use tokio::net::TcpStream;

use super::{Claim, Part, Use};

/// These lengths include the kernel's overhead, which is up to a half (`SO_RCVBUF` in socket(7)).
pub(super) const FIRST_LEN: usize = 128 << 10;
const LONGEST_LEN: usize = 8 << 20;
/// A buffer grows by at most this fraction of the free room. Wide reads gain more from that room.
const ROOM_SHARE: usize = 4;

/// Returns whether a new socket has at most [`FIRST_LEN`], as with the default of `tcp_rmem`. The
/// handshake promises the room of that buffer, so a later cut would drop packets.
pub(super) fn begins_small() -> bool {
    let len = Socket::new(Domain::IPV4, Type::STREAM, None).and_then(|it| it.recv_buffer_size());
    len.is_ok_and(|len| len <= FIRST_LEN)
}

/// The kernel's buffer for the received bytes of one connection.
#[derive(Debug)]
pub(super) struct KernelBuffer {
    len: usize,
    /// It is less than [`LONGEST_LEN`] once `net.core.rmem_max` has stopped the growth.
    longest_len: usize,
    /// The bytes that were read since it was last empty.
    read_len: usize,
    claim: Arc<Claim>,
    parts: Vec<Part>,
}

impl KernelBuffer {
    /// Takes over the buffer of an open connection. If its length were set before the handshake, it
    /// would fix a small scale of the window (`tcp_connect_init` in net/ipv4/tcp_output.c).
    pub(super) fn of(tcp: &TcpStream, claim: Arc<Claim>) -> io::Result<KernelBuffer> {
        SockRef::from(tcp).set_recv_buffer_size(FIRST_LEN / 2)?;
        Ok(KernelBuffer {
            len: FIRST_LEN,
            longest_len: LONGEST_LEN,
            read_len: 0,
            claim,
            parts: Vec::new(),
        })
    }

    pub(super) fn count_read(&mut self, len: usize) {
        self.read_len = self.read_len.saturating_add(len);
    }

    /// Notes that the reader has found nothing. Doubles the buffer if it may have been full before.
    pub(super) fn note_empty(&mut self, tcp: &TcpStream) {
        let was_full = std::mem::take(&mut self.read_len) >= self.len / 2;
        if !was_full
            || self.len >= self.longest_len
            || (self.claim.try_take(Use::Speed, ROOM_SHARE * self.len)).is_none()
        {
            return;
        }
        let len = resize(tcp, 2 * self.len).unwrap_or(self.len);
        if len < 2 * self.len {
            self.longest_len = len;
        }
        let added_len = len.saturating_sub(self.len);
        self.parts.push(self.claim.add(Use::Speed, added_len));
        self.len = len;
    }
}

/// Asks for a length, and returns the one that the kernel has granted.
fn resize(tcp: &TcpStream, len: usize) -> io::Result<usize> {
    let socket = SockRef::from(tcp);
    socket.set_recv_buffer_size(len / 2)?;
    // Not every kernel raises the limit of the window along with a buffer that was set by hand.
    // The window stays within the free part of the buffer (`__tcp_select_window`).
    let clamp = libc::c_int::try_from(len).map_err(io::Error::other)?;
    // SAFETY: the descriptor is open, and the call reads one `c_int`.
    unsafe {
        libc::setsockopt(
            tcp.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_WINDOW_CLAMP,
            (&raw const clamp).cast(),
            libc::c_int::BITS / 8,
        )
    };
    socket.recv_buffer_size()
}
