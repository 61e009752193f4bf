//! The thread that takes packets from each host's device, and hands them to another's when due.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{PipeReader, Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::Wire;
use crate::network::{MTU, host_of};

/// The most packets that one host sends before the others, and the packets that are due, get a
/// turn.
const TURN: usize = 64;

/// The state that the carrier shares with its network.
#[derive(Debug)]
pub(crate) struct Traffic {
    /// By sender, then by receiver.
    pub(crate) wires: Vec<Vec<Wire>>,
    /// The most that the carrier itself has added to the delay of a packet.
    pub(crate) most_late: Duration,
}

pub(crate) struct Carrier {
    devices: Vec<File>,
    traffic: Arc<Mutex<Traffic>>,
    began: Instant,
    random: StdRng,
    /// Receiver and packet, by arrival and then by number. The windows of TCP bound it.
    flying: BTreeMap<(Duration, u64), (usize, Vec<u8>)>,
    packet_count: u64,
}

impl Carrier {
    pub(crate) fn new(devices: Vec<File>, traffic: Arc<Mutex<Traffic>>, seed: u64) -> Carrier {
        Carrier {
            devices,
            traffic,
            began: Instant::now(),
            random: StdRng::seed_from_u64(seed),
            flying: BTreeMap::new(),
            packet_count: 0,
        }
    }

    /// Carries packets until the other end of the pipe is closed.
    pub(crate) fn run(mut self, end: &PipeReader) {
        run_before_others();
        let descriptors = self.devices.iter().map(File::as_raw_fd);
        let mut polled: Vec<libc::pollfd> = (descriptors.chain([end.as_raw_fd()]))
            .map(|fd| libc::pollfd {
                fd,
                events: libc::POLLIN,
                revents: 0,
            })
            .collect();
        while polled[self.devices.len()].revents == 0 {
            for from in (0..self.devices.len()).filter(|from| polled[*from].revents != 0) {
                self.collect(from);
            }
            poll(&mut polled, self.deliver());
        }
    }

    fn collect(&mut self, from: usize) {
        let mut buffer = [0; MTU];
        for _ in 0..TURN {
            let Ok(len) = self.devices[from].read(&mut buffer) else {
                return;
            };
            let packet = &buffer[..len];
            let Some(to) = receiver(packet).filter(|to| *to < self.devices.len()) else {
                continue;
            };
            let wire = &mut self.traffic.lock().wires[from][to];
            if let Some(arrival) = wire.send(self.began.elapsed(), len, || self.random.random()) {
                self.packet_count += 1;
                let key = (arrival, self.packet_count);
                self.flying.insert(key, (to, packet.to_vec()));
            }
        }
    }

    /// Delivers the packets that are due. Returns the time until the next one is.
    fn deliver(&mut self) -> Option<Duration> {
        loop {
            let next = self.flying.first_entry()?;
            let (arrival, now) = (next.key().0, self.began.elapsed());
            if arrival > now {
                return Some(arrival - now);
            }
            let (to, packet) = next.remove();
            // A device that is down refuses the packet, which is then lost.
            let _ = self.devices[to].write(&packet);
            let mut traffic = self.traffic.lock();
            traffic.most_late = traffic.most_late.max(now - arrival);
        }
    }
}

/// Returns the host that an IPv4 packet is for (RFC 791, section 3.1).
fn receiver(packet: &[u8]) -> Option<usize> {
    let header = packet.first_chunk::<20>().filter(|ip| ip[0] >> 4 == 4)?;
    host_of([header[16], header[17], header[18], header[19]].into())
}

/// Keeps a busy machine from adding delay. Without the right to do so, the carrier runs as it is.
///
/// A thread of `SCHED_FIFO` preempts all ordinary ones (sched(7)). On Linux both calls affect only
/// the calling thread.
fn run_before_others() {
    // SAFETY: `sched_param` is plain data, and lives through the call.
    unsafe {
        let mut lowest: libc::sched_param = std::mem::zeroed();
        lowest.sched_priority = 1;
        if libc::sched_setscheduler(0, libc::SCHED_FIFO, &raw const lowest) != 0 {
            libc::setpriority(libc::PRIO_PROCESS, 0, -20);
        }
    }
}

/// Waits until a descriptor is ready or the time is over. A signal ends the wait early.
fn poll(polled: &mut [libc::pollfd], at_most: Option<Duration>) {
    let timeout = at_most.map(|time| libc::timespec {
        tv_sec: time.as_secs().try_into().unwrap_or(1),
        tv_nsec: time.subsec_nanos().into(),
    });
    let timeout = timeout
        .as_ref()
        .map_or(std::ptr::null(), std::ptr::from_ref);
    let count = polled.len() as libc::nfds_t;
    // SAFETY: the slice and the timeout live through the call, and `count` is the slice's length.
    unsafe { libc::ppoll(polled.as_mut_ptr(), count, timeout, std::ptr::null()) };
}
