//! Hosts, their devices, and the links between them. Hosts are numbered from 0.

use std::fs::File;
use std::io::{self, PipeWriter};
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::carrier::{Carrier, Traffic};
use crate::{Link, Namespace, Region, Wire};

/// As in a WireGuard tunnel, which private networks between regions often are.
pub(crate) const MTU: usize = 1420;
const MAX_HOSTS: usize = 254;
const DEVICE: &str = "eth0";

/// Returns the address of a host. It means something only inside a network's namespaces.
pub fn address(host: usize) -> Ipv4Addr {
    let last = u8::try_from(host + 1).expect("a network has at most 254 hosts");
    Ipv4Addr::new(10, 0, 0, last)
}

pub(crate) fn host_of(address: Ipv4Addr) -> Option<usize> {
    match address.octets() {
        [10, 0, 0, last] => usize::from(last).checked_sub(1),
        _ => None,
    }
}

/// Says why this process cannot make a network, if so.
pub fn cannot_run() -> Option<String> {
    let error = host(0).err()?;
    Some(format!(
        "a network of regions needs root, /dev/net/tun and iproute2: {error}"
    ))
}

/// Hosts that reach each other and nothing else. Dropping it ends all traffic between them.
#[derive(Debug)]
pub struct Network {
    hosts: Vec<Namespace>,
    traffic: Arc<Mutex<Traffic>>,
    /// The carrier ends when this is closed.
    _end: PipeWriter,
}

impl Network {
    /// Makes hosts without any distance between them. `seed` decides jitter and loss.
    pub fn new(host_count: usize, seed: u64) -> io::Result<Network> {
        if host_count > MAX_HOSTS {
            return Err(io::Error::other(format!("more than {MAX_HOSTS} hosts")));
        }
        let (hosts, devices) = (0..host_count).map(host).collect::<io::Result<_>>()?;
        let traffic = Arc::new(Mutex::new(Traffic {
            wires: vec![vec![Wire::default(); host_count]; host_count],
            most_late: Duration::ZERO,
        }));
        let carrier = Carrier::new(devices, traffic.clone(), seed);
        let (ended, _end) = io::pipe()?;
        let thread = std::thread::Builder::new().name("carrier".into());
        thread.spawn(move || carrier.run(&ended))?;
        Ok(Network {
            hosts,
            traffic,
            _end,
        })
    }

    /// Makes one host in each of these regions, with healthy links.
    pub fn across(regions: &[Region], seed: u64) -> io::Result<Network> {
        let network = Network::new(regions.len(), seed)?;
        for (a, here) in regions.iter().enumerate() {
            for (b, there) in regions[..a].iter().enumerate() {
                network.set_link(a, b, Link::between(*here, *there));
            }
        }
        Ok(network)
    }

    /// Returns the namespace of a host.
    pub fn host(&self, host: usize) -> &Namespace {
        &self.hosts[host]
    }

    /// Returns the link from one host to another.
    pub fn link(&self, from: usize, to: usize) -> Link {
        self.traffic.lock().wires[from][to].link
    }

    /// Sets both directions between two hosts. A cut stays.
    pub fn set_link(&self, a: usize, b: usize, link: Link) {
        let wires = &mut self.traffic.lock().wires;
        (wires[a][b].link, wires[b][a].link) = (link, link);
    }

    /// Loses all packets from one host to another, until [`Network::heal`].
    pub fn cut(&self, from: usize, to: usize) {
        self.traffic.lock().wires[from][to].is_cut = true;
    }

    /// Cuts a host off from all others, in both directions.
    pub fn isolate(&self, host: usize) {
        for other in 0..self.hosts.len() {
            self.cut(host, other);
            self.cut(other, host);
        }
    }

    /// Ends all cuts.
    pub fn heal(&self) {
        for wire in self.traffic.lock().wires.iter_mut().flatten() {
            wire.is_cut = false;
        }
    }

    /// Returns the bytes that went from one host to another, with the headers of IP and TCP.
    pub fn sent_len(&self, from: usize, to: usize) -> u64 {
        self.traffic.lock().wires[from][to].sent_len()
    }

    /// Returns the most that a packet was delivered after its time.
    pub fn most_late(&self) -> Duration {
        self.traffic.lock().most_late
    }
}

/// Makes a host, and returns the outer end of its device.
fn host(index: usize) -> io::Result<(Namespace, File)> {
    let namespace = Namespace::new()?;
    let device = namespace.inside(open_tun)?;
    for line in [
        "ip link set lo up".to_owned(),
        // The queue holds a sender's whole window, so that only a `Link` loses packets.
        format!("ip link set {DEVICE} mtu {MTU} txqueuelen 20000 up"),
        format!("ip addr add {}/24 dev {DEVICE}", address(index)),
        // Most users have CUBIC, whatever this kernel prefers. Without `lock`, a socket may still
        // choose another algorithm (ip-route(8)).
        format!("ip route change 10.0.0.0/24 dev {DEVICE} congctl cubic"),
    ] {
        namespace.run(&line)?;
    }
    Ok((namespace, device))
}

/// Makes a device in this thread's namespace (Documentation/networking/tuntap.rst of Linux).
fn open_tun() -> io::Result<File> {
    let mut options = File::options();
    options.read(true).write(true);
    options.custom_flags(libc::O_NONBLOCK);
    let tun = options.open("/dev/net/tun")?;
    // SAFETY: `ifreq` is plain data.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (place, byte) in request.ifr_name.iter_mut().zip(DEVICE.bytes()) {
        *place = libc::c_char::from_ne_bytes([byte]);
    }
    let flags = (libc::IFF_TUN | libc::IFF_NO_PI).try_into();
    request.ifr_ifru.ifru_flags = flags.expect("both flags fit into 15 bits");
    // SAFETY: the descriptor is open, and the request lives through the call.
    match unsafe { libc::ioctl(tun.as_raw_fd(), libc::TUNSETIFF, &raw mut request) } {
        0 => Ok(tun),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::{TcpListener, TcpStream};
    use std::time::Instant;

    use super::*;

    #[test]
    fn tcp_between_regions_takes_their_round_trip_and_stops_at_a_cut() {
        if let Some(reason) = cannot_run() {
            litefs_testkit::skip!("{reason}");
        }
        let regions = ["iad", "fra"].map(|name| name.parse().unwrap());
        let network = Network::across(&regions, 1).unwrap();
        let listen = || TcpListener::bind((address(1), 0)).unwrap();
        let listener = network.host(1).inside(listen);
        let server = listener.local_addr().unwrap();
        let connect = |ms| {
            let connect = || TcpStream::connect_timeout(&server, Duration::from_millis(ms));
            network.host(0).inside(connect)
        };

        let began = Instant::now();
        let mut client = connect(30_000).unwrap();
        assert!(began.elapsed() >= Duration::from_millis(95));
        client.write_all(&[7; 5000]).unwrap();
        let (mut accepted, _) = listener.accept().unwrap();
        accepted.read_exact(&mut [0; 5000]).unwrap();
        assert!(network.sent_len(0, 1) > 5000 && network.sent_len(1, 0) < 1000);

        network.isolate(1);
        assert_eq!(connect(300).unwrap_err().kind(), io::ErrorKind::TimedOut);
        network.heal();
        connect(30_000).unwrap();
    }
}
