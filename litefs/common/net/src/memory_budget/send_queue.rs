//! Bounds the unsent bytes in the kernel for a client (`tcp_notsent_lowat`, ip-sysctl.rst).
//!
//! It would take megabytes for a client that stalls, and hide the progress of a slow one. But a
//! busy proxy fills a socket only once in each turn, so a short queue makes a fast download slow.

use std::sync::Arc;
use std::time::Duration;

use socket2::SockRef;
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::{Claim, Part, Use};

const SHORT_LEN: u32 = 32 << 10;
const LONG_LEN: u32 = 2 << 20;
/// A fast client takes so many bytes in one lap. No usual buffer of a stalled one holds them.
const LAP_LEN: usize = 8 << 20;
const LAP: Duration = Duration::from_millis(250);

/// The kernel's queue of one connection.
#[derive(Debug)]
pub struct SendQueue {
    /// The start of this lap, and the bytes since.
    lap: (Instant, usize),
    /// Pays for a long queue.
    part: Option<Part>,
}

impl SendQueue {
    /// Begins with a short queue. A socket that refuses the option is served all the same.
    #[must_use]
    pub fn of(tcp: &TcpStream) -> SendQueue {
        let _ = SockRef::from(tcp).set_tcp_notsent_lowat(SHORT_LEN);
        SendQueue {
            lap: (Instant::now(), 0),
            part: None,
        }
    }

    /// Counts written bytes. The queue is long while the client is fast, if there is room.
    pub fn count(&mut self, tcp: &TcpStream, claim: &Arc<Claim>, len: usize) {
        self.lap.1 += len;
        let is_fast = self.lap.0.elapsed() < LAP;
        if is_fast && self.lap.1 < LAP_LEN {
            return;
        }
        self.lap = (Instant::now(), 0);
        if is_fast != self.part.is_some() {
            let part = is_fast.then(|| claim.try_take(Use::Speed, LONG_LEN as usize));
            self.part = part.flatten();
            let len = self.part.as_ref().map_or(SHORT_LEN, |_| LONG_LEN);
            let _ = SockRef::from(tcp).set_tcp_notsent_lowat(len);
        }
    }
}
