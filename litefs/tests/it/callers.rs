//! Connects to a node's port with each kind of right.

use std::io;
use std::net::TcpStream;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::sync::LazyLock;

use litefs_wiretap::Wiretap;

use crate::harness::PATIENCE;

/// The secret of each node whose test names no other.
pub(crate) const SECRET: &str = "the-same-secret-on-every-node-of-this-test";

pub(crate) static WIRETAP: LazyLock<Wiretap> = LazyLock::new(|| Wiretap::new(SECRET).unwrap());

/// Connects as the node's user, who may do all that an operator may.
pub(crate) fn as_owner(port: u16) -> io::Result<UnixStream> {
    let connect = |host| {
        UnixStream::connect_addr(&SocketAddr::from_abstract_name(format!(
            "litefs/{host}:{port}"
        ))?)
    };
    let unix = connect("127.0.0.1").or_else(|_| connect(""))?;
    unix.set_read_timeout(Some(PATIENCE))?;
    Ok(unix)
}

/// Connects as another node of the cluster.
pub(crate) fn as_node(port: u16) -> io::Result<UnixStream> {
    WIRETAP.connect(TcpStream::connect(("127.0.0.1", port))?)
}
