//! Connections to and from a node's port: one place that dials, one that listens.
//!
//! ```text
//! Pool, send_once ─▶ Dialer ══ TCP, TLS or Unix socket ══▶ Clients ─▶ admit ─▶ api::Server
//! ```
//! This module finds out what is at the other end. `rpc::access` decides what that end may do.
//!
//! This crate knows `security`, but no route and no database.

mod admit;
mod client;
mod congestion;
mod dial;
pub mod idle;
mod listen;
mod lobby;
mod local;
pub mod memory_budget;
mod meter;
mod mirror;
pub mod mux;
mod rate;
mod server_tls;
mod stream;

pub use admit::{Admitted, Origin, admit, admit_local, as_last, begins_with_http2};
pub use client::{NODE_IDLE, Pool, pool_builder, read_body, send_once};
pub use congestion::has_bbr;
pub use dial::{ANOTHER_SECRET, Connector, Dialer, HAS_ONLY_LOOPBACK, own_addresses};
pub use dial::{SOURCE, use_builtin_resolvers};
pub use listen::{Clients, Slot, listen};
pub use lobby::{Lobby, LobbySlot};
pub use local::{LocalClients, relay_local};
pub use meter::Tcp;
pub use meter::traffic;
pub use mirror::unless_mirrored;
pub use rate::{Rate, Strangers};
pub use server_tls::ServerTls;
pub use stream::tcp_info;
pub use stream::{Stream, tune};
