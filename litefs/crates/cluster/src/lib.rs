//! Decides which node is the primary, and makes this node act on it.
//!
//! `consensus` elects a leader and gives it a lease. This folder turns that into a primary that has
//! every acknowledged commit. `decide` has the rules without I/O, and `sim` runs them under faults.
//! A node with a static lease uses only `ports`, `roles` and `primary_programs`.
//!
//! This crate knows `api`, `mount` and the parts below them, but not the proxy.

#![allow(missing_docs, reason = "only other parts of litefs use this crate")]

mod bootstrap;
pub mod dns;
pub mod election;
mod endpoints;
mod fence;
pub mod fetch;
mod founding;
pub mod gating;
mod give_away;
mod handoff;
mod identity;
pub mod inheritance;
mod joining;
mod lease_guard;
mod leaving;
mod member_metrics;
mod membership;
mod neighbours;
pub mod peers;
mod placement;
pub mod ports;
pub mod primary_programs;
mod promote_at_start;
mod quorum;
mod quorum_metrics;
mod recovery;
pub mod roles;
mod roster;
pub mod standbys;
mod takeover;
pub mod tasks;
mod voters;
mod warnings;
mod witness;
