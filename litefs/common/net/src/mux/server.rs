//! The end of a mux connection that accepts the pipes.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use h2::Reason;
use hyper::header::{CONNECTION, HeaderValue, UPGRADE};
use hyper::upgrade::OnUpgrade;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::pipe::Pipe;
use super::{
    ECHO, MAX_PIPES, MUX_WINDOW, PADDING, PATH, PROTOCOL, REQUEST_WINDOW, SEND_BUFFER_LEN,
};
use crate::Slot;

/// How long the other node may take to begin HTTP/2.
const HANDSHAKE: Duration = Duration::from_secs(10);
/// How long a node that stops waits for the other one to close a mux connection without requests.
const LAST_BYTES: Duration = Duration::from_millis(500);

/// Returns the response to a request for a mux connection, and the connection that follows it.
pub fn accept<A, B: Default>(request: &mut Request<A>) -> Option<(Response<B>, OnUpgrade)> {
    if request.uri().path() != PATH || request.headers().get(UPGRADE)? != PROTOCOL {
        return None;
    }
    let mut response = Response::new(B::default());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static(PROTOCOL));
    Some((response, hyper::upgrade::on(request)))
}

/// Gives each pipe one of `slots`, and has `serve_pipe` serve it. After `retired` or `closing` the
/// other node opens no more pipes. After `closing`, only those that are being served are waited
/// for.
pub async fn serve<F: Future<Output = ()> + Send + 'static>(
    upgrade: OnUpgrade,
    slots: &Arc<Semaphore>,
    serve_pipe: impl Fn(Slot, Pipe) -> F,
    retired: impl Future<Output = ()>,
    closing: &CancellationToken,
) {
    let Ok(upgraded) = upgrade.await else { return };
    let handshake = h2::server::Builder::new()
        .initial_window_size(REQUEST_WINDOW)
        .initial_connection_window_size(MUX_WINDOW)
        .max_concurrent_streams(MAX_PIPES)
        .max_send_buffer_size(SEND_BUFFER_LEN)
        // Clients of the proxy cause these resets. They must not end the pipes of other clients.
        .max_pending_accept_reset_streams(MAX_PIPES as usize)
        .max_local_error_reset_streams(None)
        .handshake::<_, Bytes>(TokioIo::new(upgraded));
    let handshake = closing.run_until_cancelled(tokio::time::timeout(HANDSHAKE, handshake));
    let Some(Ok(Ok(mut connection))) = handshake.await else {
        return;
    };
    let mut retired = pin!(closing.run_until_cancelled(retired));
    let (mut pipes, mut is_retired) = (JoinSet::new(), false);
    loop {
        let is_over = async {
            closing.cancelled().await;
            #[expect(clippy::disallowed_methods, reason = "a grace period")]
            tokio::time::sleep(LAST_BYTES).await;
        };
        let (request, mut response) = tokio::select! {
            accepted = connection.accept() => match accepted {
                Some(Ok(stream)) => stream,
                _ => return,
            },
            _ = &mut retired, if !is_retired => {
                is_retired = true;
                connection.graceful_shutdown();
                continue;
            }
            Some(_) = pipes.join_next() => continue,
            () = is_over, if pipes.is_empty() => return,
        };
        let Ok(slot) = slots.clone().try_acquire_owned() else {
            response.send_reset(Reason::REFUSED_STREAM);
            continue;
        };
        let is_padding = request.uri().path() == PADDING;
        let is_echo = request.uri().path_and_query().is_some_and(|it| it == ECHO);
        let pipe = Pipe::accepted(request.into_body(), response);
        match is_padding {
            true => pipes.spawn(take_padding(slot, pipe, is_echo)),
            false => pipes.spawn(serve_pipe(slot, pipe)),
        };
    }
}

async fn take_padding(_slot: Slot, pipe: Pipe, is_echo: bool) {
    let (mut from, mut to) = tokio::io::split(pipe);
    // The other node reports a failure.
    let _ = match is_echo {
        true => tokio::io::copy(&mut from, &mut to).await,
        false => tokio::io::copy(&mut from, &mut tokio::io::sink()).await,
    };
    let _ = to.shutdown().await;
}
