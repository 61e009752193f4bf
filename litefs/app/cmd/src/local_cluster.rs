//! Lets other commands find out that a node belongs to `litefs dev`, and which nodes are beside it.
//!
//! `litefs dev` listens on an abstract socket for each node (unix(7)). Such a name ends with its
//! process, so none is ever stale.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use litefs_config::NodeUrl;

const MAX_LEN: u64 = 4096;
pub(crate) const BACKUP_HINT: &str = "`litefs dev` never uses the backup of litefs.yml. To try \
    one, start it with `--set backup.url=file:///tmp/backup`";

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LocalCluster {
    /// The regions.
    pub(crate) candidates: Vec<String>,
    pub(crate) followers: Vec<String>,
    pub(crate) durability: String,
    /// The port of each node's API.
    pub(crate) ports: Vec<u16>,
}

fn address(port: u16) -> std::io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(format!("litefs-dev-{port}"))
}

fn port_of(url: &NodeUrl) -> Option<u16> {
    url.authority().rsplit(':').next()?.parse().ok()
}

impl LocalCluster {
    /// Tells this to each command that asks, until the process ends.
    pub(crate) fn announce(&self) {
        let listen = |port: &u16| UnixListener::bind_addr(&address(*port).ok()?).ok();
        for listener in self.ports.iter().filter_map(listen) {
            let json = serde_json::to_vec(self).unwrap_or_default();
            let tell = move |mut command: UnixStream| drop(command.write_all(&json));
            std::thread::spawn(move || listener.incoming().map_while(Result::ok).for_each(tell));
        }
    }

    /// Returns the local cluster that has a node at this URL.
    pub(crate) fn at(url: &NodeUrl) -> Option<LocalCluster> {
        let port = port_of(url).filter(|_| ["localhost", "127.0.0.1"].contains(&url.host()))?;
        let dev = UnixStream::connect_addr(&address(port).ok()?).ok()?;
        dev.set_read_timeout(Some(Duration::from_secs(1))).ok()?;
        serde_json::from_reader(dev.take(MAX_LEN)).ok()
    }
}

/// Returns `url`, or another node of its local cluster if that one is down.
pub(crate) fn running_node(url: &NodeUrl) -> NodeUrl {
    let runs = |port: &u16| TcpStream::connect((Ipv4Addr::LOCALHOST, *port)).is_ok();
    let local = LocalCluster::at(url).filter(|_| !port_of(url).iter().any(runs));
    let Some(port) = local.and_then(|local| local.ports.into_iter().find(runs)) else {
        return url.clone();
    };
    let other = NodeUrl::new("127.0.0.1", port);
    eprintln!("litefs: the node of `litefs dev` at {url} is down, so this is from {other}");
    other
}
