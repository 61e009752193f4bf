//! HTTP between nodes and for operators, on the node's own port (20202 unless configured).
//!
//! Each route is declared once, in the `routes` function of the file that has its handler. The
//! [`routes`] module shows an example. Access rules, limits, `GET /v1/openapi.json` and the
//! manual's tables are derived from that declaration. The `routes` function of a new file must also
//! be called in `node::routes`.
//!
//! This crate knows `net` and `stream`. It reaches the node only through its traits.

#![allow(missing_docs, reason = "only other parts of litefs use this crate")]

mod access;
pub mod backup;
pub mod behaviour;
pub mod browsers;
pub mod changes;
pub mod client;
pub mod cluster;
mod connection;
mod credentials;
pub mod dashboard;
pub mod deploys;
pub mod diverged;
pub mod drain;
pub mod early;
pub mod error;
pub mod events;
pub mod files;
pub mod findings;
pub mod heartbeats;
mod idle;
pub mod illness;
pub mod incidents;
pub mod info;
pub mod layout;
pub mod limits;
pub mod loans;
pub mod logs;
pub mod metrics;
pub mod openapi;
pub mod pages;
pub mod releases;
mod replica_metrics;
pub mod routes;
pub mod server;
pub mod standby;
pub mod status;
pub mod stream;
#[cfg(test)]
mod stream_tests;
pub mod summary;
pub mod table;
mod upgrade;
pub mod verdict;
pub mod verify;

pub use browsers::OwnNames;
pub use error::NodeError;
pub use events::Event;
pub use info::{NodeInfo, PrimaryInfo};
pub use metrics::{MetricKind, MetricsText};
pub use server::{Export, Forwarded, NodeApi, Server};
pub use stream::HttpDial;
