//! The end of a mux connection that dials, and opens the pipes.

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use h2::client::SendRequest;
use http_body_util::Empty;
use hyper::{Request, StatusCode, header};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::pipe::{Fate, Pipe};
use super::receipt::{Receipt, Receipted};
use super::{ECHO, MAX_PIPES, MUX_WINDOW, PATH, PIPE, PIPE_WINDOW, PROTOCOL, SEND_BUFFER_LEN};
use crate::{Stream, send_once};

/// How long the other node may leave bytes or probes unacknowledged. Probes begin after 15 s.
const SILENCE: Duration = Duration::from_secs(25);

/// A connection to a node that carries pipes. It closes after its last clone and its last pipe.
#[derive(Clone)]
pub struct MuxConnection {
    sender: SendRequest<Bytes>,
    shared: Arc<Shared>,
}

/// The part of a mux connection that its pipes use.
pub(super) struct Shared {
    pub(super) receipt: Arc<Receipt>,
    /// When it last carried part of a large transfer. A leaf lock.
    bulk_at: Mutex<Option<Instant>>,
}

impl Shared {
    pub(super) fn note_bulk(&self) {
        *self.bulk_at.lock() = Some(Instant::now());
    }
}

/// The response of a node that was asked for a mux connection.
pub struct Opened {
    /// Nothing if the node has no mux connections, as those of earlier releases.
    pub mux: Option<MuxConnection>,
    /// The shortest time that the node took to respond.
    pub round_trip: Duration,
}

impl MuxConnection {
    /// Asks for a mux connection on a new connection. The caller bounds the time.
    ///
    /// # Errors
    /// The connection broke.
    pub async fn open(stream: Stream) -> io::Result<Opened> {
        stream.tune();
        let socket = stream.socket()?;
        // A socket that refuses notices a vanished node later.
        let _ = socket.set_tcp_user_timeout(Some(SILENCE));
        let request = Request::get(PATH)
            .header(header::HOST, "node")
            .header(header::CONNECTION, "upgrade")
            .header(header::UPGRADE, PROTOCOL)
            .body(Empty::<Bytes>::new());
        let began = Instant::now();
        let response = send_once(stream, request.map_err(io::Error::other)?).await;
        let (response, round_trip) = (response.map_err(io::Error::other)?, began.elapsed());
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            let mux = None;
            return Ok(Opened { mux, round_trip });
        }
        let upgraded = hyper::upgrade::on(response).await;
        let receipt = Receipt::new(socket);
        let io = TokioIo::new(upgraded.map_err(io::Error::other)?);
        let (sender, connection) = h2::client::Builder::new()
            .initial_window_size(PIPE_WINDOW)
            .initial_connection_window_size(MUX_WINDOW)
            .initial_max_send_streams(MAX_PIPES as usize)
            .max_send_buffer_size(SEND_BUFFER_LEN)
            .max_local_error_reset_streams(None)
            .enable_push(false)
            .handshake(Receipted(io, receipt.clone()))
            .await
            .map_err(io::Error::other)?;
        tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "trunk ended");
            }
        });
        let bulk_at = Mutex::default();
        let shared = Arc::new(Shared { receipt, bulk_at });
        let mux = Some(MuxConnection { sender, shared });
        Ok(Opened { mux, round_trip })
    }

    /// Opens a connection to the node. This sends nothing.
    #[must_use]
    pub fn pipe(&self) -> (Pipe, Arc<Fate>) {
        Pipe::open(self.sender.clone(), PIPE, self.shared.clone())
    }

    /// Sends up to a window of bytes to the node and back, and returns how long that took.
    ///
    /// # Errors
    /// The connection broke.
    pub async fn pad(&self, len: u64) -> io::Result<Duration> {
        let began = Instant::now();
        let (mut pipe, _) = Pipe::open(self.sender.clone(), ECHO, self.shared.clone());
        tokio::io::copy(&mut tokio::io::repeat(0).take(len), &mut pipe).await?;
        pipe.shutdown().await?;
        tokio::io::copy(&mut pipe, &mut tokio::io::sink()).await?;
        *self.shared.bulk_at.lock() = None;
        Ok(began.elapsed())
    }

    /// Returns whether the node still takes new pipes on this mux connection.
    #[must_use]
    pub fn is_open(&self) -> bool {
        let mut cx = Context::from_waker(Waker::noop());
        let is_over = matches!(self.sender.clone().poll_ready(&mut cx), Poll::Ready(Err(_)));
        !is_over && !self.shared.receipt.has_ended()
    }

    /// Returns when the mux connection last carried part of a large transfer.
    #[must_use]
    pub fn bulk_at(&self) -> Option<Instant> {
        *self.shared.bulk_at.lock()
    }
}
