//! Connections to and from a node's port: one place that dials, one that listens.
//!
//! ```text
//! Pool, Client, stream ─▶ Dialer ══ TCP, TLS or Unix socket ══▶ Clients ─▶ admit ─▶ http::Server
//! ```
//! This module finds out what is at the other end. `api::access` decides what that end may do.

mod admit;
mod dial;
mod listen;
mod lobby;
mod local;
mod pool;
mod rate;
mod stream;

pub use admit::{Admitted, Origin, admit, admit_local, begins_with_http2};
pub use dial::{Connector, Dialer};
pub use listen::{Clients, Slot, listen};
pub use lobby::{Lobby, Seat};
pub use local::LocalClients;
pub use pool::{NODE_IDLE, Pool};
pub use rate::{Rate, Strangers};
pub use stream::{Stream, tune};
