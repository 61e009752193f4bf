//! Delays that change during a run, for one node or for its stream alone. Bytes are held back in
//! user space.
//!
//! On each node a relay listens at the port that is advertised to the others, and passes on to the daemon. What comes from a node, and
//! what goes to it, is as late as its link is. The stream of ranges can be late by itself, so that a replica is behind while elections
//! are not disturbed. The relay has the cluster's secret, so that it can tell the stream from
//! other connections.

use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Shutdown, TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use litefs_wan::Namespace;
use litefs_wiretap::Wiretap;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// Chunks that wait on a link: 16 KiB each.
const WAITING: usize = 1024;
/// How often an idle relay looks whether the run is over.
const LOOK: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 100_000_000,
};

/// How late links are, by node.
#[derive(Debug)]
pub(crate) struct Delays {
    stream: Vec<AtomicU64>,
    link: Vec<AtomicU64>,
}

impl Delays {
    pub(crate) fn new(nodes: usize) -> Delays {
        let none = || (0..nodes).map(|_| AtomicU64::new(0)).collect();
        Delays {
            stream: none(),
            link: none(),
        }
    }

    /// What a primary sends to this node on its stream is late.
    pub(crate) fn set_stream(&self, node: usize, by: Duration) {
        self.stream[node].store(micros(by), Ordering::Release);
    }

    /// All that goes from and to this node is late, each way.
    pub(crate) fn set_link(&self, node: usize, by: Duration) {
        self.link[node].store(micros(by), Ordering::Release);
    }

    pub(crate) fn clear_links(&self) {
        self.link
            .iter()
            .for_each(|link| link.store(0, Ordering::Release));
    }

    fn of(&self, [from, to]: [usize; 2], is_stream_down: bool) -> Duration {
        let get =
            |all: &[AtomicU64], node: usize| all.get(node).map_or(0, |d| d.load(Ordering::Acquire));
        let stream = if is_stream_down {
            get(&self.stream, to)
        } else {
            0
        };
        Duration::from_micros(get(&self.link, from) + get(&self.link, to) + stream)
    }
}

fn micros(by: Duration) -> u64 {
    u64::try_from(by.as_micros()).unwrap_or(u64::MAX)
}

/// Passes on to the daemon's port what comes to the other port of a node, until it is over.
pub(crate) fn start(
    net: &Namespace,
    node: usize,
    [port, daemon]: [u16; 2],
    secret_file: PathBuf,
    delays: Arc<Delays>,
    is_over: Arc<AtomicBool>,
) -> io::Result<()> {
    let (send, receive) = mpsc::channel();
    net.spawn(move || {
        let listener = TcpListener::bind(("0.0.0.0", port));
        let is_bound = listener
            .as_ref()
            .map(|_| ())
            .map_err(|e| io::Error::from(e.kind()));
        let _ = send.send(is_bound);
        let Ok(listener) = listener else { return };
        let _ = listener.set_nonblocking(true);
        let mut known = None;
        while !is_over.load(Ordering::Acquire) {
            let _ = poll(&mut [PollFd::new(&listener, PollFlags::IN)], Some(&LOOK));
            let Ok((stream, peer)) = listener.accept() else {
                continue;
            };
            let Ok(wiretap) = wiretap_of(&secret_file, &mut known) else {
                continue;
            };
            let delays = delays.clone();
            // The addresses of nodes end with their number, from one.
            let peer = match peer.ip() {
                IpAddr::V4(ip) => usize::from(ip.octets()[3]).wrapping_sub(1),
                IpAddr::V6(_) => usize::MAX,
            };
            // In the same network: a thread is where the one was that made it.
            std::thread::spawn(move || {
                let _ = pass_on(stream, (daemon, &wiretap), [peer, node], &delays);
            });
        }
    });
    receive.recv().map_err(io::Error::other)?
}

/// Makes new certificates only for new secrets, because they cost processor time.
fn wiretap_of(file: &Path, known: &mut Option<(String, Arc<Wiretap>)>) -> io::Result<Arc<Wiretap>> {
    let secrets = std::fs::read_to_string(file)?;
    if let Some((_, wiretap)) = known.as_ref().filter(|(text, _)| *text == secrets) {
        return Ok(wiretap.clone());
    }
    let wiretap = Arc::new(Wiretap::new(&secrets)?);
    Ok(known.insert((secrets, wiretap)).1.clone())
}

fn pass_on(
    peer: TcpStream,
    (port, wiretap): (u16, &Wiretap),
    [from, to]: [usize; 2],
    delays: &Arc<Delays>,
) -> io::Result<()> {
    let daemon = wiretap.connect(TcpStream::connect(("127.0.0.1", port))?)?;
    let mut peer = wiretap.accept(peer)?;
    let mut first = [0; 12];
    peer.read_exact(&mut first)?;
    let is_stream = &first == b"POST /stream";
    // Their request is late all the same, because its remainder is.
    (&daemon).write_all(&first)?;
    let back = (daemon.try_clone()?, peer.try_clone()?);
    let late = delays.clone();
    std::thread::spawn(move || pump(back.0, back.1, &move || late.of([to, from], is_stream)));
    pump(peer, daemon, &|| delays.of([from, to], false));
    Ok(())
}

/// Moves bytes, each as late as links were when it came. The end of one side is the end of the other.
fn pump(mut from: UnixStream, mut to: UnixStream, delay: &dyn Fn() -> Duration) {
    let (send, receive) = mpsc::sync_channel::<(Instant, Vec<u8>)>(WAITING);
    let writer = std::thread::spawn(move || {
        while let Ok((due, bytes)) = receive.recv() {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            if to.write_all(&bytes).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Write);
    });
    let mut buffer = vec![0; 16 << 10];
    while let Ok(len @ 1..) = from.read(&mut buffer) {
        if send
            .send((Instant::now() + delay(), buffer[..len].to_vec()))
            .is_err()
        {
            break;
        }
    }
    drop(send);
    let _ = writer.join();
    let _ = from.shutdown(Shutdown::Read);
}
