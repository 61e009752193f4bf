//! Clients that make a small node hold memory: they stall, or move a few bytes now and then.
//!
//! The other clients must be served beside them, and the kernel must kill no process.

use std::collections::VecDeque;
use std::io::{self, Read as _, Write as _};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use litefs_wan::Namespace;

use super::sessions::Setup;

/// The connections of each node. Once they are open, the oldest makes way for a new one at each
/// tenth step. A faster pace would measure the quota of CPU.
const OPEN_COUNT: usize = 200;
const STEP: Duration = Duration::from_millis(100);
const DOWNLOAD: &str = "GET /large HTTP/1.1\r\nHost: app\r\nLitefs-Consistency: eventual\r\n\r\n";
const UPLOAD: &str = "POST /none HTTP/1.1\r\nHost: app\r\nContent-Length: 200000\r\n\r\n";
const HALF_HEAD: &str = "GET / HTTP/1.1\r\nHost: app\r\nCookie: ";

/// The threads of a run, one for each node.
#[derive(Debug)]
pub(crate) struct Laggards {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<usize>>,
}

impl Laggards {
    /// The time until all connections are open.
    pub(crate) const GATHERING: Duration = Duration::from_secs(20);

    /// Starts them, in the network that all nodes are on.
    pub(crate) fn start(setup: &Setup, net: &Namespace) -> Laggards {
        let stop = Arc::new(AtomicBool::new(false));
        let start = |node| {
            let (setup, stop) = (setup.clone(), stop.clone());
            net.spawn(move || lag(&setup, node, &stop))
        };
        let threads = (0..setup.node_count).map(start).collect();
        Laggards { stop, threads }
    }

    /// Ends them, and returns how often a slow download has got bytes.
    pub(crate) fn stop(self) -> usize {
        self.stop.store(true, Ordering::Release);
        self.threads.into_iter().flat_map(JoinHandle::join).sum()
    }
}

fn lag(setup: &Setup, node: usize, stop: &AtomicBool) -> usize {
    let (mut open, mut read_count) = (VecDeque::new(), 0);
    let requests = [DOWNLOAD, DOWNLOAD, UPLOAD, DOWNLOAD, HALF_HEAD];
    let mut requests = requests.into_iter().cycle().enumerate();
    for step in (0..usize::MAX).take_while(|_| !stop.load(Ordering::Acquire)) {
        let is_due = step < OPEN_COUNT || step % 10 == 0;
        for (no, request) in requests.by_ref().take(is_due.into()) {
            // A node may be down, and may cut any of these clients off.
            open.extend(begin(setup, node, request).map(|stream| (no, request, stream)));
        }
        open.drain(..open.len().saturating_sub(OPEN_COUNT));
        // Every second one is slow, and has its turn every five seconds. The others stall.
        let slow = (open.iter_mut()).filter(|(own, ..)| own % 2 == 0 && own / 2 % 50 == step % 50);
        for (_, request, stream) in slow {
            match *request {
                DOWNLOAD => read_count += usize::from(stream.read(&mut [0; 4096]).unwrap_or(0) > 0),
                _ => drop(stream.write(b"slow")),
            }
        }
        std::thread::sleep(STEP);
    }
    read_count
}

fn begin(setup: &Setup, node: usize, request: &str) -> io::Result<TcpStream> {
    let mut stream = setup.connect(node)?.into_inner();
    stream.write_all(request.as_bytes())?;
    stream.set_nonblocking(true)?;
    if request != DOWNLOAD {
        let len = if request == UPLOAD { 50_000 } else { 20_000 };
        // The socket takes what it has room for.
        let _ = stream.write(&vec![b'x'; len]);
    }
    Ok(stream)
}
