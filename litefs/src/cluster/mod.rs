//! Decides which node is the primary, and makes this node act on it.
//!
//! `consensus` elects a leader and gives it a lease. This folder turns that into a primary that has
//! every acknowledged commit. `decide` has the rules without I/O, and `sim` runs them under faults.
//! A node with a static lease uses only `ports`, `roles` and `primary_programs`.

mod bootstrap;
pub(crate) mod decide;
pub(crate) mod dns;
pub(crate) mod election;
mod endpoints;
mod fence;
pub(crate) mod fetch;
mod founding;
pub(crate) mod gating;
mod give_away;
mod handoff;
mod identity;
pub(crate) mod inheritance;
mod joining;
mod lease_guard;
mod leaving;
mod member_metrics;
mod membership;
mod neighbours;
pub(crate) mod peers;
mod placement;
pub(crate) mod ports;
pub(crate) mod primary_programs;
mod promote_at_start;
mod quorum;
mod quorum_metrics;
mod recovery;
pub(crate) mod roles;
mod roster;
#[cfg(test)]
pub(crate) mod sim;
pub(crate) mod standbys;
mod takeover;
pub(crate) mod tasks;
mod voters;
mod warnings;
mod witness;
