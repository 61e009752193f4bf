//! A node's role, as one state machine. `cluster::role` drives it on a node, and `sim::role` in the
//! simulation.
//!
//! ```text
//! Replica ─▶ Accepting ─▶ Opening ─▶ Primary ◀─▶ HandingOver
//!    ▲           └───────────┴──────────┴─────────────┴─▶ Demoting
//!    └───────────────────────────────────────────────────────┘
//!
//! HandingOver:  Preparing ─▶ Closing ─▶ Draining ─▶ Transferring ─▶ Demoting
//!               the disk fails └─▶ Salvaging ─▶─────────┘   └─▶ Reopening ─▶ Primary
//! ```
//! `state` has the states, and the questions that the rest of the node may ask. `machine` has the
//! transitions. `protocol::takeover` orders the steps from a won election to `Accepting`.
//!
//! Each time that the node becomes the primary is a *turn*. An epoch can have several turns,
//! because the lease may end and come back.
//!
//! INV-ROLE-8: an event that ends a turn, or a step of a handoff, names it, and leaves a newer one
//! running. The node may have been elected again between the decision and the event.
//!
//! INV-ROLE-10: at most one transfer of Raft's lead runs in an epoch. The node takes no write and
//! has no lease meanwhile, and only the result of that transfer changes this.

mod machine;
mod state;
#[cfg(test)]
mod tests;

pub use machine::{Action, Event, Outcome, Refusal, Request};
pub use state::{Purpose, Role, RoleState, Standing, Step, Ticket, Turn};
