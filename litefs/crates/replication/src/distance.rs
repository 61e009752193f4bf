//! Adapts the primary's socket to a far replica, from what the kernel has measured.
//!
//! A large transfer must not delay other traffic on a narrow link. Two queues could do so:
//!
//! | queue | delays | kept short by |
//! |---|---|---|
//! | unsent bytes in the socket | the stream's other databases, and its heartbeats | slices of [`SLICE_TIME`] |
//! | the link's own buffer | Raft and forwarded requests too | BBR, which paces at the link's rate |
//!
//! Every setting is only an improvement, so a socket may refuse it.

use std::time::{Duration, Instant};

use socket2::Socket;

use litefs_net::tcp_info;

/// The link needs about this long for one slice. The socket holds one more.
const SLICE_TIME: Duration = Duration::from_millis(50);
const MIN_SLICE_LEN: u32 = 16 << 10;
const MAX_SLICE_LEN: u32 = 256 << 10;
/// A transfer is large from this many bytes in a second.
const LARGE_LEN: usize = 128 << 10;
const SECOND: Duration = Duration::from_secs(1);
/// BBR is left this long after a large transfer. Every ten seconds it sends only four packets in a
/// round trip (`BBR_PROBE_RTT` in net/ipv4/tcp_bbr.c), which would delay small commits.
const BBR_LINGER: Duration = Duration::from_secs(5);

/// The way to one replica.
#[derive(Debug)]
pub(super) struct Distance {
    /// `None` if the connection is not TCP.
    socket: Option<Socket>,
    far_from: Duration,
    /// The shortest round trip, once the kernel has a sample.
    pub(super) round_trip: Option<Duration>,
    /// `None` while the replica is near.
    slice_len: Option<u32>,
    /// When the current second began, and the bytes written in it.
    second: (Instant, usize),
    /// The time of the last large transfer, and the congestion control to return to.
    large: Option<(Instant, Vec<u8>)>,
}

impl Distance {
    /// A replica is far if its shortest round trip takes `far_from` or longer.
    pub(super) fn new(socket: Option<Socket>, far_from: Duration) -> Distance {
        Distance {
            socket,
            far_from,
            round_trip: None,
            slice_len: None,
            second: (Instant::now(), 0),
            large: None,
        }
    }

    pub(super) fn is_far(&self) -> bool {
        self.slice_len.is_some()
    }

    /// Returns how many bytes a database may send before the next has its turn.
    pub(super) fn slice_len(&self) -> usize {
        self.slice_len.map_or(usize::MAX, |len| len as usize)
    }

    /// Reads the kernel's measurements. Its shortest round trip does not depend on either node's
    /// load, nor on delayed acknowledgements (`tcp_update_rtt_min` in net/ipv4/tcp_input.c).
    pub(super) fn measure(&mut self, now: Instant) {
        let Some((socket, info)) = (self.socket.as_ref()).and_then(|s| Some((s, tcp_info(s)?)))
        else {
            return;
        };
        // The kernel reports the largest number before its first sample.
        let micros = Some(info.tcpi_min_rtt).filter(|micros| *micros != u32::MAX);
        self.round_trip = micros.map(|micros| Duration::from_micros(micros.into()));
        let is_far = self.round_trip >= Some(self.far_from);
        let slice_len = is_far.then(|| slice_len_at(info.tcpi_pacing_rate));
        if std::mem::replace(&mut self.slice_len, slice_len) != slice_len {
            let _ = socket.set_tcp_notsent_lowat(slice_len.unwrap_or(MAX_SLICE_LEN));
        }
        if let Some((_, usual)) = self.large.take_if(|(at, _)| now >= *at + BBR_LINGER) {
            let _ = socket.set_tcp_congestion(&usual);
        }
    }

    /// Notes bytes that are about to be written.
    pub(super) fn sending(&mut self, len: usize, now: Instant) {
        let (Some(socket), true) = (&self.socket, self.is_far()) else {
            return;
        };
        if now >= self.second.0 + SECOND {
            self.second = (now, 0);
        }
        self.second.1 += len;
        if self.second.1 < LARGE_LEN {
            return;
        }
        let usual = self.large.take().map(|(_, usual)| usual).or_else(|| {
            let usual = socket.tcp_congestion().ok()?;
            let _ = socket.set_tcp_congestion(b"bbr");
            Some(usual)
        });
        self.large = usual.map(|usual| (now, usual));
        self.measure(now);
    }
}

/// Returns the slice for a rate in bytes a second. A power of two changes rarely.
fn slice_len_at(rate: u64) -> u32 {
    let len = u128::from(rate) * SLICE_TIME.as_millis() / 1000;
    let len = u32::try_from(len).unwrap_or(u32::MAX);
    1 << len.clamp(MIN_SLICE_LEN, MAX_SLICE_LEN).ilog2()
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    fn on_loopback(far_from: Duration) -> (Distance, Socket, TcpListener) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = Socket::from(TcpStream::connect(listener.local_addr().unwrap()).unwrap());
        socket.set_tcp_congestion(b"reno").unwrap();
        let mut distance = Distance::new(socket.try_clone().ok(), far_from);
        distance.measure(Instant::now());
        (distance, socket, listener)
    }

    fn congestion(socket: &Socket) -> String {
        let name = String::from_utf8(socket.tcp_congestion().unwrap()).unwrap();
        name.trim_end_matches('\0').to_owned()
    }

    #[test]
    fn a_narrow_link_gets_short_slices() {
        assert_eq!(slice_len_at(250_000), MIN_SLICE_LEN);
        assert_eq!(slice_len_at(1_500_000), 64 << 10);
        assert_eq!(slice_len_at(u64::MAX), MAX_SLICE_LEN);
    }

    #[test]
    fn the_socket_of_a_near_replica_is_left_alone() {
        let (mut distance, socket, _listener) = on_loopback(Duration::from_secs(10));
        distance.sending(10 * LARGE_LEN, Instant::now());
        assert!(!distance.is_far() && distance.slice_len() == usize::MAX);
        assert_eq!(congestion(&socket), "reno");
    }

    #[test]
    fn only_a_large_transfer_to_a_far_replica_uses_bbr() {
        let (mut distance, socket, _listener) = on_loopback(Duration::ZERO);
        let has_bbr = socket.set_tcp_congestion(b"bbr").is_ok();
        socket.set_tcp_congestion(b"reno").unwrap();
        let now = Instant::now();
        distance.sending(LARGE_LEN / 2, now);
        assert!(distance.is_far() && congestion(&socket) == "reno");
        distance.sending(LARGE_LEN, now);
        assert_eq!(congestion(&socket) == "bbr", has_bbr);
        distance.measure(now + BBR_LINGER);
        assert_eq!(congestion(&socket), "reno");
    }
}
