//! Carries many connections of HTTP/1.1 over one connection between two nodes.
//!
//! ```text
//!      open() ══ GET /v1/trunk, 101, then HTTP/2 ══▶ serve
//!      pipe() ─── one stream of HTTP/2 each ───────▶ rpc::connection
//! ```
//! A new pipe costs no round trip, where TCP and TLS cost two. A pipe carries HTTP/1.1 because
//! HTTP/2 itself would lose the case of header names, and upgrades. docs/internals/formats/trunk.md has the
//! protocol.

mod client;
mod pipe;
mod receipt;
mod server;
#[cfg(test)]
mod tests;

pub use client::{MuxConnection, Opened};
pub use pipe::{Fate, Pipe};
pub use server::{accept, serve};

const PATH: &str = "/v1/trunk";
const PROTOCOL: &str = "litefs-trunk/1";
/// The paths of streams: a connection, and bytes that the server discards.
const PIPE: &str = "/pipe";
const PADDING: &str = "/padding";
/// Padding that the server sends back. Release 0.4 ignores the query.
const ECHO: &str = "/padding?echo";

/// Bytes of a response that may be in transit or unread.
pub const PIPE_WINDOW: u32 = 1 << 20;
/// The same for a request. Few are long, and a photo should not need many round trips.
pub const REQUEST_WINDOW: u32 = 2 << 20;
/// The largest window of HTTP/2. With a smaller one, readers that stall would stop all pipes.
/// The end that opens the pipes bounds the memory instead (`proxy::room`).
const MUX_WINDOW: u32 = (1 << 31) - 1;
/// Bytes of one pipe that wait for the socket.
const SEND_BUFFER_LEN: usize = 64 << 10;
/// Pipes at a time on one mux connection.
const MAX_PIPES: u32 = 4096;
