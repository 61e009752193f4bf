//! The counters of a node's connections.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The bytes of all accepted connections between two addresses, with TLS, TCP and IP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Traffic {
    /// The node's address.
    pub local: IpAddr,
    /// The address of the other end.
    pub remote: IpAddr,
    /// From the node.
    pub sent_bytes: u64,
    /// To the node.
    pub received_bytes: u64,
    /// The shortest round trip. It is `u32::MAX` until the kernel has measured one.
    pub round_trip_micros: u32,
}
