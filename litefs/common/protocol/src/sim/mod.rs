//! A simulation of takeovers, replication and quorum commits. It runs in one thread, and one seed
//! decides everything.
//!
//! ```text
//! chaos, plots ─▶ world ─▶ takeover, role, stream, client ─▶ decide, as shipped
//!                   │         └─▶ store, syncs: logs with a synced part
//!                   └─▶ invariants, after each step
//! ```
//! The shipped code in this crate makes the decisions, and orders the steps of a takeover, a fence,
//! a handoff and a demotion. Streams, commits, files and HTTP are modelled as steps.
//! Between any two steps a node can stop, lose its network, or die.
//!
//! [`raft`] models what `consensus` promises. The simulation of that crate runs openraft itself,
//! and checks the promises. It cannot run here, because its executor exists only in that crate's
//! tests.
//!
//! [`distance`] puts the machines of some seeds into regions. With [`regions`], those also decide
//! which nodes vote.
//!
//! [`gates`] and [`proxy`] add `durability: gated` to some seeds, with clients on every node.
//! [`descent`] adds epoch tables to those, and histories whose positions are equal.
//! [`offers`] lets voters confirm, and hold the primary's responses.
//!
//! [`files`] makes one database that of ordinary files, which the rows of the others name.
//!
//! [`loans`] adds write forwarding to some seeds, and [`chaos::sleeps`] sleeps and wakes.
//!
//! [`invariants`] has the rules, one in each file. [`mutants`] breaks rules on purpose.

pub(crate) mod chaos;
pub(crate) mod client;
mod descent;
mod distance;
mod fence;
mod files;
mod gates;
mod illness;
pub(crate) mod invariants;
mod loans;
pub(crate) mod members;
pub(crate) mod mutants;
mod network;
mod offers;
pub(crate) mod plots;
mod programs;
mod proxy;
pub(crate) mod raft;
mod regions;
pub(crate) mod role;
pub(crate) mod store;
pub(crate) mod stream;
mod syncs;
pub(crate) mod takeover;
mod tests;
pub(crate) mod world;
