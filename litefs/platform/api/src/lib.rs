//! What operators ask a node, and what it responds: the status, backups, incidents, logs, events
//! and the dashboard.
//!
//! The commands and `doctor` read these types, and the handlers in `node::routes` write them. The
//! crate `rpc` has the server, the client, and what nodes say to each other.

#![allow(missing_docs, reason = "only other parts of litefs use this crate")]

pub mod backup;
pub mod changes;
pub mod dashboard;
pub mod diverged;
pub mod drain;
pub mod events;
pub mod files;
pub mod findings;
pub mod incidents;
pub mod info;
pub mod logs;
pub mod openapi;
pub mod releases;
pub mod replica_metrics;
pub mod status;
pub mod summary;
pub mod transfer;
pub mod verdict;
pub mod verify;

pub use events::Event;
pub use info::{NodeInfo, PrimaryInfo};
pub use transfer::Export;
