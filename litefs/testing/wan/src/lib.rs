//! A network with the distances of the world, on one machine.
//!
//! Each host is a network namespace whose only link is a TUN device. One thread, the carrier, reads
//! the IP packets of all hosts, and delays, limits, drops and counts them for each ordered pair.
//! TCP is the kernel's own, so handshakes, slow start, windows, refusals and timeouts are real.
//! It needs root, `ip` and `/dev/net/tun`, and no netem.
//!
//! | type | job |
//! |---|---|
//! | [`Region`] | a place, and its round trips to the others |
//! | [`Link`], [`Wire`] | what happens to a packet; without I/O, so a simulation can use them too |
//! | [`Namespace`] | runs threads and programs on a host |
//! | [`Network`] | the hosts and their carrier |
//!
//! The program `wan` offers a [`Network`] to scripts. Namespaces have no names, so nothing is left
//! behind however a process ends.

mod carrier;
mod link;
mod namespace;
mod network;

pub use link::{Link, Narrow, Wire};
pub use litefs_types::Region;
pub use namespace::Namespace;
pub use network::{Network, address, cannot_run};
