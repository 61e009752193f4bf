//! Decides which node is the primary, and makes this node act on it.
//!
//! `consensus` elects a leader and gives it a lease. This folder turns that into a primary that has
//! every acknowledged commit. `protocol` has the rules without I/O, and `sim` runs them under
//! faults. A node with a static lease uses only `ports`, `role` and `primary_programs`. `tasks`
//! lists the parts of a node that elects its primary.
//!
//! This crate knows `rpc`, `mount` and the parts below them, but not the proxy.

#![allow(missing_docs, reason = "only other parts of litefs use this crate")]

pub mod attendance;
pub mod dns;
pub mod election;
mod election_loop;
mod endpoints;
mod fence;
pub mod fetch;
mod following;
pub mod gating;
pub mod handoff;
pub mod home;
mod identity;
pub mod inheritance;
mod membership;
mod metrics;
pub mod peers;
pub mod ports;
pub mod primary_programs;
mod quorum;
pub mod role;
pub mod routes;
pub mod standbys;
pub mod stored_identity;
mod takeover;
pub mod tasks;
mod voters;
mod witness;

#[cfg(test)]
litefs_mutation::mutants! {
    /// A replica applies rows without waiting for the files before them (INV-FILES-2).
    RowsOvertake,
}
