//! Carries the bytes of a database between a connection and a thread that may block.

use std::io::{self, Read};

use axum::body::{Body, Bytes};
use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use tokio::sync::mpsc;

const CHUNK_LEN: usize = 128 << 10;
/// Chunks between a socket and the thread that reads or writes a database.
pub const CHUNKS: usize = 4;
/// The media type of a database file.
pub const SQLITE: &str = "application/vnd.sqlite3";
/// The header of an export that has the permission bits of its database, in octal.
pub const MODE: &str = "litefs-mode";

/// Bytes of a database on their way out.
pub struct Export {
    /// How many, if known.
    pub len: Option<u64>,
    /// The permission bits of the database, if they are known.
    pub mode: Option<u32>,
    /// Where they come from; read on a blocking thread.
    pub bytes: Box<dyn Read + Send>,
}

/// Sends bytes as they are read.
pub fn stream_out(export: Export, kind: &'static str) -> Response {
    let (len, mode) = (export.len, export.mode);
    let (chunks_in, mut chunks) = mpsc::channel(CHUNKS);
    tokio::task::spawn_blocking(move || read_chunks(export.bytes, &chunks_in));
    let body = stream::poll_fn(move |cx| chunks.poll_recv(cx));
    let mut response = Body::from_stream(body).into_response();
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    if let Some(len) = len {
        headers.insert(header::CONTENT_LENGTH, len.into());
    }
    if let Some(mode) = mode.and_then(|mode| HeaderValue::try_from(format!("{mode:o}")).ok()) {
        headers.insert(MODE, mode);
    }
    response
}

/// Reads until the end, an error (which breaks the response off), or the client is gone.
fn read_chunks(mut from: Box<dyn Read + Send>, to: &mpsc::Sender<io::Result<Bytes>>) {
    loop {
        let mut chunk = vec![0; CHUNK_LEN];
        let sent = match from.read(&mut chunk) {
            Ok(0) => return,
            Ok(n) => {
                chunk.truncate(n);
                to.blocking_send(Ok(chunk.into()))
            }
            Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
            Err(e) => {
                tracing::warn!(error = %e, "export broken off");
                let _ = to.blocking_send(Err(e));
                return;
            }
        };
        if sent.is_err() {
            return;
        }
    }
}
