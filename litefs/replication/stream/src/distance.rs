//! Adapts the primary's socket to a far replica, from what the kernel has measured.
//!
//! A large transfer must not delay other traffic on a narrow link. Two queues could do so:
//!
//! | queue | delays | kept short by |
//! |---|---|---|
//! | unsent bytes in the socket | the stream's other databases, and its heartbeats | slices of [`SLICE_TIME`] |
//! | the link's own buffer | Raft and forwarded requests too | BBR (`net::congestion`) |
//!
//! Every setting is only an improvement, so a socket may refuse it.

use std::time::Duration;

use socket2::Socket;

use litefs_net::tcp_info;

/// The link needs about this long for one slice. The socket holds one more.
const SLICE_TIME: Duration = Duration::from_millis(50);
const MIN_SLICE_LEN: u32 = 16 << 10;
const MAX_SLICE_LEN: u32 = 256 << 10;
/// A transfer is measured again after so many bytes, because its rate grows.
const MEASURED_LEN: usize = 64 << 10;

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
    /// The bytes that were written since the last measurement.
    sent_len: usize,
}

impl Distance {
    /// A replica is far if its shortest round trip takes `far_from` or longer.
    pub(super) fn new(socket: Option<Socket>, far_from: Duration) -> Distance {
        Distance {
            socket,
            far_from,
            round_trip: None,
            slice_len: None,
            sent_len: 0,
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
    pub(super) fn measure(&mut self) {
        self.sent_len = 0;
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
    }

    /// Notes bytes that are about to be written.
    pub(super) fn sending(&mut self, len: usize) {
        self.sent_len += len;
        if self.is_far() && self.sent_len >= MEASURED_LEN {
            self.measure();
        }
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

    #[test]
    fn a_narrow_link_gets_short_slices() {
        assert_eq!(slice_len_at(250_000), MIN_SLICE_LEN);
        assert_eq!(slice_len_at(1_500_000), 64 << 10);
        assert_eq!(slice_len_at(u64::MAX), MAX_SLICE_LEN);
    }

    #[test]
    fn only_a_far_replica_gets_slices() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        for (far_from, is_far) in [(Duration::ZERO, true), (Duration::from_secs(10), false)] {
            let tcp = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let mut distance = Distance::new(Some(tcp.into()), far_from);
            distance.measure();
            assert_eq!(distance.is_far(), is_far);
            assert_eq!(distance.slice_len() < usize::MAX, is_far);
        }
    }
}
