//! Lets a far connection keep its speed through quiet times (adr/0025).
//!
//! | Linux would | so the connection |
//! |---|---|
//! | shrink an idle window to ten packets, except with BBR | takes BBR at its first burst |
//! | have BBR shrink it to four, every ten seconds | restarts BBR while it has little to send |
//! | flood a narrow link after each restart | is limited to the link's rate after heavy loss |
//!
//! The sources are `tcp_slow_start_after_idle_check` in include/net/tcp.h, and `bbr_update_min_rtt`
//! and `bbr_init` in net/ipv4/tcp_bbr.c. Each setting only gains speed, so a socket may refuse it.

use std::os::fd::AsRawFd as _;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use socket2::{Domain, Socket, Type};

use super::tcp_info;

/// A connection with a shorter round trip is left alone.
const FAR_US: u32 = 3000;
const PERIOD: Duration = Duration::from_secs(1);
/// So many bytes in a period are a burst. BBR would pace smaller writes, which leave at once now.
const BURST_LEN: usize = 32 << 10;
/// `TCP_INIT_CWND`, in packets.
const FIRST_WINDOW: u32 = 10;
/// Loss is heavy from so many packets on, if they are also one in so many.
const HEAVY_LOSS_COUNT: u32 = 32;
const HEAVY_LOSS_SHARE: u32 = 16;
/// The lowest limit, in bytes a second. An outage loses packets too, and says nothing of the rate.
const LEAST_RATE: u32 = 1 << 20;
/// A limit ends after this time, or after so many busy periods: BBR then finds the rate itself.
const LIMIT_TIME: Duration = Duration::from_secs(600);
const LONG_TRANSFER_COUNT: u32 = 4;

/// Returns whether the kernel gives this process BBR.
#[must_use]
pub fn has_bbr() -> bool {
    static HAS_BBR: LazyLock<bool> = LazyLock::new(|| {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None);
        socket.and_then(|it| it.set_tcp_congestion(b"bbr")).is_ok()
    });
    *HAS_BBR
}

/// The congestion control of one connection.
#[derive(Debug)]
pub(super) enum Congestion {
    /// It has had no burst. The fields are the start of this period, and its bytes.
    Watched(Instant, usize),
    /// It is near, or gets no BBR.
    Untouched,
    /// The time is that of the last look.
    Bbr(Instant, Box<Restarts>),
}

impl Congestion {
    pub(super) fn new() -> Congestion {
        Congestion::Watched(Instant::now(), 0)
    }

    /// Notes bytes that are about to be written.
    pub(super) fn before_write(&mut self, socket: &Socket, len: usize) {
        let now = Instant::now();
        match self {
            Congestion::Watched(since, sum) => {
                if now >= *since + PERIOD {
                    (*since, *sum) = (now, 0);
                }
                *sum += len;
                if *sum >= BURST_LEN {
                    let is_far = tcp_info(socket).is_some_and(|it| it.tcpi_min_rtt >= FAR_US);
                    *self = match is_far && has_bbr() && restart(socket).is_ok() {
                        true => Congestion::Bbr(now, Box::default()),
                        false => Congestion::Untouched,
                    };
                }
            }
            Congestion::Bbr(looked_at, restarts) if now >= *looked_at + PERIOD => {
                *looked_at = now;
                let Some(look) = Look::at(socket) else { return };
                if let Some(rate) = restarts.new_limit(&look, || bbr_rate(socket), now) {
                    limit(socket, rate);
                }
                if !look.is_busy {
                    let _ = restart(socket);
                }
            }
            Congestion::Bbr(..) | Congestion::Untouched => {}
        }
    }
}

/// The kernel's state of a connection. The counts are packets, and wrap.
#[derive(Debug, Default, Clone, Copy)]
struct Look {
    /// It needs its window, or the window is cut for a moment. A restart would keep that cut.
    is_busy: bool,
    sent_count: u32,
    lost_count: u32,
}

impl Look {
    fn at(socket: &Socket) -> Option<Look> {
        let info = tcp_info(socket)?;
        Some(Look {
            // State 0 is `TCP_CA_Open`.
            is_busy: info.tcpi_ca_state != 0
                || info.tcpi_notsent_bytes > 0
                || info.tcpi_snd_cwnd < FIRST_WINDOW.max(2 * info.tcpi_unacked),
            sent_count: info.tcpi_data_segs_out,
            lost_count: info.tcpi_total_retrans,
        })
    }
}

/// Remembers what BBR forgets at a restart.
#[derive(Debug, Default)]
pub(super) struct Restarts {
    last: Look,
    /// The looks since then.
    busy_count: u32,
    limited_at: Option<Instant>,
}

impl Restarts {
    /// Returns the limit in bytes a second, if it changes. The largest number is no limit.
    fn new_limit(&mut self, look: &Look, rate: impl Fn() -> u32, now: Instant) -> Option<u32> {
        self.busy_count = if look.is_busy { self.busy_count + 1 } else { 0 };
        if !look.is_busy {
            let last = std::mem::replace(&mut self.last, *look);
            let share = look.sent_count.wrapping_sub(last.sent_count) / HEAVY_LOSS_SHARE;
            if look.lost_count.wrapping_sub(last.lost_count) >= HEAVY_LOSS_COUNT.max(share) {
                self.limited_at = Some(now);
                return Some((rate() / 8).saturating_mul(9).max(LEAST_RATE));
            }
        }
        let is_long = self.busy_count >= LONG_TRANSFER_COUNT;
        let ended = self
            .limited_at
            .take_if(|at| is_long || now >= *at + LIMIT_TIME);
        ended.map(|_| u32::MAX)
    }
}

/// Starts BBR with the present window. Linux ignores the name that a socket has already, and every
/// kernel allows Reno (net/ipv4/tcp_cong.c).
fn restart(socket: &Socket) -> std::io::Result<()> {
    socket.set_tcp_congestion(b"reno")?;
    socket.set_tcp_congestion(b"bbr")
}

/// Returns the bytes a second that BBR has measured: `bbr_bw_lo`, with which `tcp_bbr_info` begins.
fn bbr_rate(socket: &Socket) -> u32 {
    let (fd, mut rate, mut len) = (socket.as_raw_fd(), u32::MAX, u32::BITS / 8);
    let out = (&raw mut rate).cast();
    // SAFETY: the descriptor is open, and the kernel writes at most `len` bytes into `rate`.
    unsafe { libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_CC_INFO, out, &raw mut len) };
    rate
}

fn limit(socket: &Socket, rate: u32) {
    let (fd, value, len) = (socket.as_raw_fd(), (&raw const rate).cast(), u32::BITS / 8);
    // SAFETY: the descriptor is open, and the call reads one `u32`.
    unsafe { libc::setsockopt(fd, libc::SOL_SOCKET, libc::SO_MAX_PACING_RATE, value, len) };
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn only_heavy_loss_sets_a_limit_and_time_or_a_long_transfer_ends_it() {
        let (mut restarts, mut look, mut now) =
            (Restarts::default(), Look::default(), Instant::now());
        let mut step = |is_busy, sent_count, lost_count, rate, time| {
            look.is_busy = is_busy;
            look.sent_count += sent_count;
            look.lost_count += lost_count;
            now += time;
            restarts.new_limit(&look, || rate, now)
        };
        assert_eq!(step(false, 10_000, 100, 8 << 20, PERIOD), None);
        assert_eq!(step(false, 10, 10, 8 << 20, PERIOD), None);
        assert_eq!(step(true, 1000, 300, 8 << 20, PERIOD), None);
        assert_eq!(step(false, 10, 0, 8 << 20, PERIOD), Some(9 << 20));
        assert_eq!(step(false, 10, 0, 0, LIMIT_TIME), Some(u32::MAX));
        assert_eq!(step(false, 50, 50, 100, PERIOD), Some(LEAST_RATE));
        let limits = [(); 5].map(|()| step(true, 1000, 0, 0, PERIOD));
        assert_eq!(limits, [None, None, None, Some(u32::MAX), None]);
    }

    #[test]
    fn a_near_connection_is_left_alone() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = Socket::from(TcpStream::connect(listener.local_addr().unwrap()).unwrap());
        socket.set_tcp_congestion(b"reno").unwrap();
        let mut congestion = Congestion::new();
        congestion.before_write(&socket, BURST_LEN - 1);
        assert!(matches!(congestion, Congestion::Watched(..)));
        congestion.before_write(&socket, BURST_LEN);
        assert!(matches!(congestion, Congestion::Untouched));
        assert!(socket.tcp_congestion().unwrap().starts_with(b"reno"));
    }
}
