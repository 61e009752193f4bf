//! Frees the buffers of HTTP/1.1 while a long poll, an event stream or a WebSocket is idle.
//!
//! hyper keeps up to 24 KiB for each connection (`INIT_BUFFER_SIZE` in proto/h1/io.rs), and a proxy
//! has two. It has no call that frees them. So the connection is detached from hyper:
//!
//! | exchange | is detached | goes on |
//! |---|---|---|
//! | a GET without a response | after [`AFTER`] | with a new instance of hyper, and a stand-in for the request |
//! | an event stream | after the head of its response | without hyper |
//! | a WebSocket | by its upgrade | without hyper |
//!
//! The other end sees none of this. `client` has the end that asks, and `rpc::idle` the other one.

mod chunks;
mod client;
mod detachable;
#[cfg(test)]
mod tests;

use std::time::Duration;

use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, TRAILER};
use hyper::{Response, StatusCode};

pub use chunks::{Chunks, read_chunks};
pub use client::{Recording, Unanswered};
pub use detachable::{Detachable, WeakDetachable};

/// Most pages have their response sooner, and so pay nothing.
pub const AFTER: Duration = Duration::from_millis(250);

/// Returns whether a response is a stream of server-sent events that announces no end.
pub fn is_event_stream<B>(response: &Response<B>) -> bool {
    const TYPE: &[u8] = b"text/event-stream";
    let headers = response.headers();
    let kind = (headers.get(CONTENT_TYPE)).and_then(|it| it.as_bytes().get(..TYPE.len()));
    kind.is_some_and(|it| it.eq_ignore_ascii_case(TYPE))
        && response.status() == StatusCode::OK
        && !headers.contains_key(CONTENT_LENGTH)
        && !headers.contains_key(TRAILER)
}
