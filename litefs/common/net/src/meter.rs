//! Counts the bytes of the connections that this node has accepted, by the other end's address.
//!
//! Each connection between two nodes is accepted by exactly one of them, and that one is a node
//! with a known address. So these counts add up to the cluster's traffic, with that of followers.
//!
//! The kernel does the counting. This module reads its counters when a connection closes, and when
//! [`traffic`] is called.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::Deref;
use std::os::fd::{AsRawFd as _, BorrowedFd, RawFd};
use std::pin::Pin;
use std::task::{Context, Poll};

use litefs_types::Traffic;
use parking_lot::Mutex;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

use super::congestion::Congestion;
use super::tcp_info;

/// Further pairs of addresses share the entry [`OTHERS`].
const MAX_PAIR_COUNT: usize = 256;
const OTHERS: Pair = (UNSPECIFIED, UNSPECIFIED);
const UNSPECIFIED: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
/// `TCPI_OPT_TIMESTAMPS` in linux/tcp.h.
const HAS_TIMESTAMPS: u8 = 1;

/// This node's address, and that of the other end.
type Pair = (IpAddr, IpAddr);

/// A leaf lock.
static METER: Mutex<Meter> = Mutex::new(Meter {
    open: BTreeMap::new(),
    totals: BTreeMap::new(),
});

struct Meter {
    /// Each descriptor is open: its [`Entry`] removes it before the socket closes.
    open: BTreeMap<RawFd, (Pair, Reading)>,
    totals: BTreeMap<Pair, Traffic>,
}

/// Bytes of data and segments: those that were sent, and those that were received.
type Reading = [(u64, u32); 2];

impl Meter {
    /// Adds what a connection has carried since its last reading.
    fn read(&mut self, fd: RawFd) {
        let Some((pair, last)) = self.open.get_mut(&fd) else {
            return;
        };
        // SAFETY: the descriptors in `open` are open, and the lock keeps them so.
        let Some(info) = tcp_info(&SockRef::from(&unsafe { BorrowedFd::borrow_raw(fd) })) else {
            return;
        };
        // These are counters of RFC 4898 (linux/tcp.h). Segments include bare acknowledgements.
        // `tcpi_bytes_sent` includes retransmissions, and is missing before Linux 4.19.
        let sent_len = info.tcpi_bytes_sent.max(info.tcpi_bytes_acked);
        let now = [
            (sent_len, info.tcpi_segs_out),
            (info.tcpi_bytes_received, info.tcpi_segs_in),
        ];
        let header_len = header_len(pair.1, info.tcpi_options & HAS_TIMESTAMPS != 0);
        let [sent, received] = [0, 1].map(|way| {
            let segment_count = u64::from(now[way].1.wrapping_sub(last[way].1));
            now[way].0.saturating_sub(last[way].0) + segment_count * header_len
        });
        *last = now;
        let has_room = self.totals.len() < MAX_PAIR_COUNT || self.totals.contains_key(pair);
        let (local, remote) = if has_room { *pair } else { OTHERS };
        let total = self.totals.entry((local, remote)).or_insert(Traffic {
            local,
            remote,
            sent_bytes: 0,
            received_bytes: 0,
            round_trip_micros: u32::MAX,
        });
        total.sent_bytes += sent;
        total.received_bytes += received;
        total.round_trip_micros = total.round_trip_micros.min(info.tcpi_min_rtt);
    }
}

/// Returns the length of the headers of IP (RFC 791, 8200) and TCP (RFC 9293, 7323) in a packet.
fn header_len(remote: IpAddr, has_timestamps: bool) -> u64 {
    let ip = if remote.is_ipv4() { 20 } else { 40 };
    ip + 20 + 12 * u64::from(has_timestamps)
}

/// Returns the traffic since this process started.
pub fn traffic() -> Vec<Traffic> {
    let open = Vec::from_iter(METER.lock().open.keys().copied());
    // A connection that is accepted meanwhile waits for one reading at most.
    open.into_iter().for_each(|fd| METER.lock().read(fd));
    METER.lock().totals.values().copied().collect()
}

/// A connection's place in the meter.
#[derive(Debug)]
struct Entry(RawFd);

impl Drop for Entry {
    fn drop(&mut self) {
        let mut meter = METER.lock();
        meter.read(self.0);
        meter.open.remove(&self.0);
    }
}

/// A TCP connection or one of its halves, which the meter may count.
#[derive(Debug)]
pub struct Tcp<T = TcpStream> {
    /// Must be the first field, so that it is dropped while the socket is open.
    entry: Option<Entry>,
    io: T,
    congestion: Congestion,
}

impl<T> Tcp<T> {
    fn new(entry: Option<Entry>, io: T) -> Tcp<T> {
        let congestion = Congestion::new();
        Tcp {
            entry,
            io,
            congestion,
        }
    }
}

impl Tcp {
    /// Takes an accepted connection, and counts its bytes.
    pub(super) fn counted(io: TcpStream, from: IpAddr) -> Tcp {
        let local = io.local_addr().map_or(UNSPECIFIED, |address| address.ip());
        let (fd, pair) = (io.as_raw_fd(), (local.to_canonical(), from.to_canonical()));
        METER.lock().open.insert(fd, (pair, Reading::default()));
        Tcp::new(Some(Entry(fd)), io)
    }

    /// Splits the connection. It is counted until its reading half is dropped.
    #[must_use]
    pub fn into_split(self) -> (Tcp<OwnedReadHalf>, Tcp<OwnedWriteHalf>) {
        let (entry, (io, write)) = (self.entry, self.io.into_split());
        (Tcp::new(entry, io), Tcp::new(None, write))
    }
}

/// Takes a connection that is not counted here.
impl From<TcpStream> for Tcp {
    fn from(io: TcpStream) -> Tcp {
        Tcp::new(None, io)
    }
}

impl Deref for Tcp {
    type Target = TcpStream;

    fn deref(&self) -> &TcpStream {
        &self.io
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Tcp<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(cx, buf)
    }
}

impl<T: AsyncWrite + AsRef<TcpStream> + Unpin> AsyncWrite for Tcp<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let Tcp { io, congestion, .. } = &mut *self;
        congestion.before_write(&SockRef::from(T::as_ref(io)), buf.len());
        Pin::new(io).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let Tcp { io, congestion, .. } = &mut *self;
        let len = bufs.iter().map(|buf| buf.len()).sum();
        congestion.before_write(&SockRef::from(T::as_ref(io)), len);
        Pin::new(io).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn bytes_count_once_with_their_headers_and_stay_after_the_close() {
        // The address is only a key. No other test uses it.
        let from = IpAddr::from([192, 0, 2, 39]);
        let received = || {
            let found = traffic().into_iter().find(|it| it.remote == from);
            found.unwrap().received_bytes
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut client = TcpStream::connect(address).await.unwrap();
        let accepted = Tcp::counted(listener.accept().await.unwrap().0, from);
        let (mut read, write) = accepted.into_split();
        let mut bytes = [0; 5000];
        client.write_all(&bytes).await.unwrap();
        read.read_exact(&mut bytes).await.unwrap();
        let first = received();
        assert!((5040..5600).contains(&first), "{first}");
        client.write_all(&bytes).await.unwrap();
        read.read_exact(&mut bytes).await.unwrap();
        drop((read, write));
        let second = received() - first;
        assert!((5040..5600).contains(&second), "{second}");
    }
}
