//! A node's decisions about elections, takeovers and quorum commits. They use no I/O, clock or
//! lock.
//!
//! The node and the simulation (`cluster::sim`) run this same code, the simulation under all its
//! faults.

pub(crate) mod acks;
pub(crate) mod arrivals;
pub(crate) mod backlog;
pub(crate) mod beginning;
pub(crate) mod choice;
pub(crate) mod copies;
pub(crate) mod doubts;
pub(crate) mod epochs;
pub(crate) mod fence;
pub(crate) mod history;
pub(crate) mod members;
pub(crate) mod placement;
pub(crate) mod seats;
pub(crate) mod successor;
pub(crate) mod takeover;
pub(crate) mod timing;
pub(crate) mod witness;
