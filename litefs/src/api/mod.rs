//! HTTP between nodes and for operators, on the node's own port (20202 unless configured).

mod access;
pub mod client;
pub mod cluster;
mod connection;
mod credentials;
pub mod diverged;
pub mod error;
pub mod events;
pub mod info;
mod limits;
pub mod loans;
pub mod metrics;
pub mod server;
pub mod status;
pub mod stream;

pub use error::NodeError;
pub use events::Event;
pub use metrics::{MetricKind, MetricsText};
pub use server::{Export, Forwarded, NodeApi, NodeInfo, PrimaryHost, Server};
pub use stream::HttpDial;
