//! Lets idle nodes end, and wakes them. litefs decides who stops, and the platform starts.
//!
//! A sleep is a stop, and a wake is a start. So a wrong decision costs time or money, never a
//! commit.
//!
//! | module | job |
//! |---|---|
//! | [`decide`] | what a node does now |
//! | [`ending`] | its way from that decision to its end |
//! | `visits` | for how long it has had no client |
//! | `note` | what it keeps on its volume |
//! | `waker` | the request that starts a machine |
//! | [`peers`] | the machines of a cluster that this node has not joined yet |
//!
//! `node::sleep` gathers the facts, and acts. See docs/operate/sleep.md.

pub mod decide;
pub mod ending;
mod note;
pub mod peers;
#[cfg(test)]
mod sim;
mod visits;
mod waker;

pub use note::Note;
#[cfg(test)]
use sim::Mutant;
pub use visits::Visits;
pub use waker::Waker;
