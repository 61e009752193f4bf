//! Returns responses to clients, and relays upgraded connections such as WebSockets.

use std::io;
use std::sync::Arc;
use std::task::Poll;

use futures_util::future::OptionFuture;
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use hyper::body::Incoming;
use hyper::upgrade::Upgraded;
use hyper::{Response, StatusCode, Version};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio_util::io::ReaderStream;
use tokio_util::sync::CancellationToken;

use super::answer::{Answer, say};
use super::body::{AnswerBody, BodyError};
use super::headers;
use super::hold::{Chunks, Hold};
use super::inbound::Inbound;
use super::port::{InFlight, Primary, ProxyNode};
use super::socket::LINGER;
use litefs_net::allowance::{Claim, Use};

/// Bytes that are read at a time from an upgraded connection.
const READ_LEN: usize = 8 << 10;
/// The memory of a relay, which takes the place of that of its request.
const RELAY_LEN: usize = 2 * READ_LEN;

/// Passes an answer on. A connection that is upgraded by it, and may be written through, ends when
/// `as_primary` is primary no more: the client connects again, and comes to the node that is.
pub(super) fn pass(
    inbound: &mut Inbound,
    mut answer: Response<Incoming>,
    as_primary: Option<Arc<dyn ProxyNode>>,
) -> Answer {
    // The version belongs to one connection (RFC 9110, 6.2). hyper adapts it to the client's.
    *answer.version_mut() = Version::HTTP_11;
    let in_flight = answer.extensions_mut().remove::<InFlight>();
    if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
        headers::strip_hop_by_hop(answer.headers_mut());
        return answer.map(|body| AnswerBody::theirs(body, in_flight));
    }
    let Some(client) = inbound.upgrade.take() else {
        return say(
            StatusCode::BAD_GATEWAY,
            "the program switched protocols, but the client did not ask for an upgrade",
            "see the program's log",
        );
    };
    let server = hyper::upgrade::on(&mut answer);
    let hold = answer.extensions().get::<Hold>().cloned();
    let hop = headers::strip_hop_by_hop(answer.headers_mut());
    hop.restore(answer.headers_mut());
    let claim = inbound.claim().cloned();
    let memory = (claim.as_ref()).map(|claim| claim.add(Use::Lasting, RELAY_LEN));
    inbound.memory().clear();
    tokio::spawn(async move {
        match tokio::try_join!(client, server) {
            Ok((client, server)) => relay(client, server, hold, claim, as_primary).await,
            Err(error) => tracing::debug!(%error, "a connection closed before it was upgraded"),
        }
        drop(memory);
    });
    answer.map(|_| AnswerBody::ours(""))
}

/// Relays both directions. The server is the program or another node.
///
/// Whatever ends the client's direction, the server's bytes still reach the client.
async fn relay(
    client: Upgraded,
    server: Upgraded,
    hold: Option<Hold>,
    claim: Option<Arc<Claim>>,
    as_primary: Option<Arc<dyn ProxyNode>>,
) {
    let (mut from_client, to_client) = tokio::io::split(TokioIo::new(client));
    let (from_server, to_server) = tokio::io::split(TokioIo::new(server));
    let (stop, delivered) = (CancellationToken::new(), CancellationToken::new());
    let down = async {
        let mut chunks = read_until(from_server, stop.clone());
        if let Some(hold) = hold {
            chunks = hold.upgraded(chunks);
        }
        if deliver(chunks, to_client, claim.as_deref()).await.is_err() {
            stop.cancel();
        }
        delivered.cancel();
        Ok(())
    };
    let up = async {
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            passed = pass_on(&mut from_client, to_server) => passed?,
        }
        // A close with unread bytes is a reset, which discards what the client has yet to get.
        let mut sink = tokio::io::sink();
        tokio::select! {
            discarded = tokio::io::copy(&mut from_client, &mut sink) => discarded.map(drop),
            () = delivered.cancelled().then(|()| tokio::time::sleep(LINGER)) => Ok(()),
        }
    };
    let role = async {
        role_ended(as_primary).await;
        stop.cancel();
        tokio::time::sleep(LINGER).await;
    };
    tokio::select! {
        // An error says that the client is gone.
        _ = futures_util::future::try_join(down, up) => {}
        () = role => {}
        Some(()) = OptionFuture::from(claim.as_deref().map(Claim::until_cut)) => {}
    }
}

/// Reads the server's bytes. After `stop` they end with those that have arrived.
fn read_until(server: impl AsyncRead + Unpin + Send + 'static, stop: CancellationToken) -> Chunks {
    let mut chunks = ReaderStream::with_capacity(server, READ_LEN).err_into();
    let mut stopped = Box::pin(stop.cancelled_owned());
    Box::pin(futures_util::stream::poll_fn(move |cx| {
        match chunks.poll_next_unpin(cx) {
            Poll::Pending => stopped.poll_unpin(cx).map(|()| None),
            ready => ready,
        }
    }))
}

/// Writes the chunks to the client, and then ends that direction.
async fn deliver(
    mut chunks: Chunks,
    mut client: impl AsyncWrite + Unpin,
    claim: Option<&Claim>,
) -> Result<(), BodyError> {
    let end = loop {
        match chunks.try_next().await {
            Ok(Some(chunk)) => {
                claim.inspect(|claim| claim.set_waiting(Some(tokio::time::Instant::now())));
                send(&mut client, &chunk).await?;
                claim.inspect(|claim| claim.set_waiting(None));
            }
            end => break end,
        }
    };
    drop(chunks);
    client.shutdown().await?;
    end.map(drop)
}

/// Writes the client's bytes to the server, until they end or the server takes no more.
///
/// # Errors
/// The client's connection is broken.
async fn pass_on(
    client: &mut (impl AsyncRead + Unpin),
    mut server: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut buffer = vec![0; READ_LEN];
    loop {
        let len = client.read(&mut buffer).await?;
        if len == 0 || send(&mut server, &buffer[..len]).await.is_err() {
            // The server may have closed already.
            let _ = server.shutdown().await;
            return Ok(());
        }
    }
}

async fn send(to: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    to.write_all(bytes).await?;
    to.flush().await
}

/// Ends once the node is no longer the primary. Never ends without a node.
async fn role_ended(node: Option<Arc<dyn ProxyNode>>) {
    let Some(node) = node else {
        return std::future::pending().await;
    };
    loop {
        let changed = node.primary_changed();
        if node.primary() != Primary::Here {
            return;
        }
        changed.await;
    }
}
