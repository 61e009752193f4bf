//! A node's decisions about elections, takeovers, loans and quorum commits. They use no I/O,
//! clock or lock.
//!
//! The node and the simulation (`protocol::sim`) run this same code, the simulation under all its
//! faults.
//!
//! This crate knows only `base`.

#![allow(missing_docs, reason = "only other parts of litefs use this crate")]

pub mod acks;
pub mod admission;
pub mod arrivals;
pub mod backlog;
pub mod beginning;
pub mod choice;
pub mod confirmation;
pub mod copies;
pub mod doubts;
pub mod epoch_table;
pub mod epochs;
pub mod fence;
pub mod history;
pub mod home;
pub mod lineage;
pub mod loans;
pub mod members;
pub mod offers;
pub mod placement;
pub mod role;
#[cfg(test)]
mod sim;
pub mod successor;
pub mod takeover;
pub mod timing;
pub mod voter_selection;
pub mod witness;

#[cfg(test)]
use sim::mutants::Mutant;
