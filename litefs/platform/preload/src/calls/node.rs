//! Asks the node to wait for a majority, on its Unix socket.
//!
//! A request to the mount could not be interrupted, not even by SIGKILL (`request_wait_answer` in
//! fs/fuse/dev.c), and would occupy a thread of the daemon.

use core::ffi::c_int;

use super::sockets::{AF_UNIX, SOCK_STREAM};
use crate::sys::{Call, Errno};
use crate::terms::Terms;

const SOCK_CLOEXEC: usize = 0o200_0000;
const MSG_NOSIGNAL: usize = 0x4000;
/// The pause before a request is repeated, as `struct timespec`.
const PAUSE: [i64; 2] = [0, 50_000_000];
/// A process that has no descriptor to spare for so many pauses may never get one.
const MAX_FAILURE_COUNT: u32 = 200;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Confirmed,
    /// The commits cannot be confirmed before this process goes on.
    Excused,
    /// Nobody will confirm them.
    Lost,
    /// The process has failed to ask.
    Unasked,
}

/// A connection to the node.
struct Socket(c_int);

impl Drop for Socket {
    fn drop(&mut self) {
        // SAFETY: the descriptor is this value's own.
        let _ = unsafe { Call::CLOSE.on(self.0, []) };
    }
}

/// Repeats a call that a signal's handler has interrupted.
fn uninterrupted(mut call: impl FnMut() -> Result<usize, Errno>) -> Result<usize, Errno> {
    loop {
        match call() {
            Err(Errno::INTR) => {}
            result => return result,
        }
    }
}

impl Socket {
    fn connect(terms: &Terms) -> Result<Socket, Errno> {
        // `struct sockaddr_un`. An abstract name begins with a zero.
        let mut address = [0; 110];
        let family = AF_UNIX.to_ne_bytes().into_iter().chain([0]);
        let bytes = family.chain(terms.socket_name().iter().copied());
        let len = (address.iter_mut().zip(bytes).map(|(to, byte)| *to = byte)).count();
        // SAFETY: the first call takes no pointer, and the second reads `len` bytes.
        unsafe {
            let fd = Call::SOCKET.on(AF_UNIX.into(), [SOCK_STREAM | SOCK_CLOEXEC])?;
            let socket = Socket(fd.try_into().unwrap_or(-1));
            uninterrupted(|| Call::CONNECT.on(socket.0, [&raw const address as usize, len]))?;
            Ok(socket)
        }
    }

    /// Sends a request, and returns the digits of the response's status.
    fn ask(&self, request: &[u8]) -> Result<[u8; 3], Errno> {
        let message = [request.as_ptr() as usize, request.len(), MSG_NOSIGNAL];
        // SAFETY: the call reads the request. A new socket takes so few bytes at once.
        uninterrupted(|| unsafe { Call::SENDTO.on(self.0, message) })?;
        let (mut line, mut len) = (*b"HTTP/1.1 ...", 0);
        while let Some(rest) = line.get_mut(len..).filter(|rest| !rest.is_empty()) {
            let room = [rest.as_mut_ptr() as usize, rest.len()];
            // SAFETY: the call writes within `rest`.
            match uninterrupted(|| unsafe { Call::READ.on(self.0, room) })? {
                0 => return Err(Errno::PIPE),
                more => len += more,
            }
        }
        let [.., hundreds, tens, ones] = line;
        Ok([hundreds, tens, ones])
    }
}

/// Returns whether this process may connect to the node. A lack of descriptors may pass.
pub(super) fn is_within_reach(terms: &Terms) -> bool {
    matches!(Socket::connect(terms), Ok(_) | Err(Errno::MFILE))
}

/// Waits for as long as the node has no majority. Calls `if_long` at the first timeout.
pub(super) fn wait(terms: &Terms, if_long: impl FnOnce()) -> Verdict {
    let (mut failure_count, mut if_long) = (0, Some(if_long));
    while failure_count < MAX_FAILURE_COUNT {
        match Socket::connect(terms).and_then(|socket| socket.ask(terms.request())) {
            Ok([b'2', b'0', b'0']) => return Verdict::Confirmed,
            Ok([b'2', b'0', b'2']) => return Verdict::Excused,
            // The time is over, or the node has too many requests.
            Ok([b'5', ..] | [b'4', b'2', b'9']) => {
                failure_count = 0;
                if_long.take().into_iter().for_each(|call| call());
            }
            Ok(_) | Err(Errno::CONNREFUSED) => return Verdict::Lost,
            Err(_) => failure_count += 1,
        }
        let pause = PAUSE;
        // SAFETY: the call reads the time.
        let _ = unsafe { Call::NANOSLEEP.with([&raw const pause as usize]) };
    }
    Verdict::Unasked
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::os::linux::net::SocketAddrExt as _;
    use std::os::unix::net::{SocketAddr, UnixListener};

    use super::*;

    const REQUEST: &str = "GET / HTTP/1.1\r\n\r\n";

    /// Returns the verdict after a node that gives these responses, and then stops.
    fn verdict_after(responses: &[&str]) -> Verdict {
        let unique = tempfile::tempdir().unwrap();
        let name = unique.path().file_name().unwrap().to_str().unwrap();
        let listener = UnixListener::bind_addr(&SocketAddr::from_abstract_name(name).unwrap());
        std::thread::scope(|scope| {
            scope.spawn(move || {
                let listener = listener.unwrap();
                for response in responses {
                    let (mut client, mut request) = (listener.accept().unwrap().0, [0; 18]);
                    client.read_exact(&mut request).unwrap();
                    assert_eq!(request, REQUEST.as_bytes());
                    // The client leaves after the status.
                    let _ = response.bytes().try_for_each(|it| client.write_all(&[it]));
                }
            });
            let mut is_long = false;
            let verdict = wait(&Terms::with(name, REQUEST, [0; 2]), || is_long = true);
            assert!(is_long);
            verdict
        })
    }

    #[test]
    fn only_a_success_lets_a_call_go_on() {
        let again = ["HTTP/1.1 504 ", "HTTP/1.1 429 ", "HTTP/1.1 20", ""];
        for (last, verdict) in [
            ("HTTP/1.1 200 OK", Verdict::Confirmed),
            ("HTTP/1.1 202 Accepted", Verdict::Excused),
            ("HTTP/1.1 409 Conflict", Verdict::Lost),
            ("HTTP/1.1 503 Service Unavailable", Verdict::Lost),
        ] {
            assert_eq!(verdict_after(&[&again[..], &[last]].concat()), verdict);
        }
    }

    #[test]
    fn a_node_that_is_not_there_is_out_of_reach() {
        assert!(!is_within_reach(&Terms::with("litefs/none", "", [0; 2])));
    }
}
