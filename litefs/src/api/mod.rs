//! HTTP between nodes and for operators, on the node's own port (20202 unless configured).
//!
//! A new route needs:
//! 1. a handler, here in the file of its subject; `node::phases::serving` merges the routers;
//! 2. its role in `access::ROUTES`, and its kind of `limits`;
//! 3. the node's side of its port, in `node`;
//! 4. its rows in docs/reference/http-api.md.

mod access;
mod browsers;
pub mod client;
pub mod cluster;
mod connection;
mod credentials;
pub mod diverged;
pub mod error;
pub mod events;
pub mod findings;
pub mod illness;
pub mod info;
mod limits;
pub mod loans;
pub mod metrics;
pub mod server;
pub mod standby;
pub mod status;
pub mod stream;
mod upgrade;
pub mod verify;

pub use browsers::OwnNames;
pub use error::NodeError;
pub use events::Event;
pub use metrics::{MetricKind, MetricsText};
pub use server::{Export, Forwarded, NodeApi, NodeInfo, PrimaryHost, Server};
pub use stream::HttpDial;
