//! Returns responses to clients, and relays upgraded connections such as WebSockets.

use std::io;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::OptionFuture;
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::upgrade::Upgraded;
use hyper::{Method, Response, StatusCode, Version};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio_util::sync::CancellationToken;

use super::answer::{Answer, say};
use super::body::{AnswerBody, BodyError, Theirs};
use super::headers;
use super::hold::{Chunks, Hold};
use super::inbound::Inbound;
use super::port::{InFlight, NodePorts, Primary, replaced};
use super::runtime;
use super::socket::LINGER;
use litefs_net::idle::{Recording, is_event_stream, read_chunks};
use litefs_net::memory_budget::{Claim, Limited, Use};
use litefs_rpc::early::Pieces;

/// An idle WebSocket or a detached event stream counts as so much, in place of its request. TLS and
/// the allocator add a little: see `scripts/bench cpu --rows sockets`.
const IDLE_LEN: usize = 7680;
/// How long the bytes of a former primary may still arrive. Then its streams close, and a safe
/// request goes to the next primary. It is probed at this pace while it has other requests.
pub(super) const LAST_WORDS: Duration = Duration::from_millis(500);

/// A message has no response, so its handler gets this long before a loan may begin.
const MESSAGE_TURN: Duration = Duration::from_millis(250);

/// The primary that serves a stream: the node at this URL, or else this one.
#[derive(Clone)]
struct Ending(Arc<NodePorts>, Option<String>);

/// Returns whether a response is a WebSocket, or the event stream of a `GET`.
pub(super) fn is_lasting<B>(inbound: &Inbound, answer: &Response<B>) -> bool {
    answer.status() == StatusCode::SWITCHING_PROTOCOLS
        || inbound.method == Method::GET && is_event_stream(answer)
}

/// Has a WebSocket or an event stream end with the role of its node. The client then connects
/// again, and finds the others at the next primary.
pub(super) fn end_with_primary<B>(
    inbound: &Inbound,
    answer: &mut Response<B>,
    node: &Arc<NodePorts>,
    url: Option<&str>,
) {
    if is_lasting(inbound, answer) {
        let ending = Ending(node.clone(), url.map(str::to_owned));
        answer.extensions_mut().insert(ending);
    }
}

/// Passes an answer on.
pub(super) fn pass(inbound: &mut Inbound, mut answer: Response<Incoming>) -> Answer {
    // The version belongs to one connection (RFC 9110, 6.2). hyper adapts it to the client's.
    *answer.version_mut() = Version::HTTP_11;
    let in_flight = answer.extensions_mut().remove::<InFlight>();
    let ending = answer.extensions_mut().remove::<Ending>();
    let pieces = answer.extensions_mut().remove::<Pieces>();
    if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
        let detached = Recording::<Limited>::events(&mut answer, inbound.claim());
        if let Some(claim) = inbound.claim().filter(|_| detached.is_some()) {
            inbound.kept.memory = vec![claim.add(Use::Lasting, IDLE_LEN)];
        }
        headers::strip_hop_by_hop(answer.headers_mut());
        let theirs = |body: Incoming| match detached {
            Some(chunks) => events(chunks.err_into().boxed(), ending),
            None if ending.is_some() => events(body.into_data_stream().err_into().boxed(), ending),
            None => Theirs::Left(body),
        };
        let decoded = |body| match pieces {
            Some(pieces) => Theirs::Right(pieces.decode(body).boxed_unsync()),
            None => body,
        };
        return answer.map(|body| AnswerBody::theirs(decoded(theirs(body)), in_flight));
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
    let memory = (claim.as_ref()).map(|claim| claim.add(Use::Lasting, IDLE_LEN));
    inbound.kept.memory.clear();
    let kept = &mut inbound.kept;
    let counted = (kept.counted.take(), kept.endless.take(), kept.stream.take());
    runtime::handle().spawn(async move {
        match tokio::try_join!(client, server) {
            Ok((client, server)) => relay(client, server, hold, pieces, claim, ending).await,
            Err(error) => tracing::debug!(%error, "a connection closed before it was upgraded"),
        }
        drop((memory, counted));
    });
    answer.map(|_| AnswerBody::ours(""))
}

/// Makes the body of an event stream. It breaks off at its ending, so it does not look complete.
fn events(mut chunks: Chunks, ending: Option<Ending>) -> Theirs {
    let mut ended = role_ended(ending).boxed().fuse();
    let frames = stream::poll_fn(move |cx| match ended.poll_unpin(cx) {
        Poll::Ready(()) => Poll::Ready(Some(Err("the primary has changed".into()))),
        Poll::Pending => chunks.poll_next_unpin(cx).map_ok(Frame::data),
    });
    Theirs::Right(StreamBody::new(frames).boxed_unsync())
}

/// Relays both directions. The server is the program or another node.
///
/// Whatever ends the client's direction, the server's bytes still reach the client.
#[expect(clippy::disallowed_methods, reason = "a grace period")]
async fn relay(
    client: Upgraded,
    server: Upgraded,
    hold: Option<Hold>,
    pieces: Option<Pieces>,
    claim: Option<Arc<Claim>>,
    ending: Option<Ending>,
) {
    let (mut from_client, to_client) = tokio::io::split(TokioIo::new(client));
    let (from_server, to_server) = tokio::io::split(TokioIo::new(server));
    let (stop, delivered) = (CancellationToken::new(), CancellationToken::new());
    let lender = (ending.as_ref())
        .filter(|Ending(node, url)| url.is_none() && node.cluster.identity().forwards_writes)
        .map(|it| it.0.clone());
    // Closures make these futures in their place. Variables would each keep a second copy.
    let (stop, delivered, claim) = (&stop, &delivered, &claim);
    let down = || async move {
        let mut chunks = read_until(from_server, claim.clone(), stop.clone());
        if let Some(hold) = hold {
            chunks = hold.upgraded(chunks);
        }
        if let Some(pieces) = pieces {
            let frames = StreamBody::new(chunks.map_ok(Frame::data));
            chunks = pieces.decode(frames).into_data_stream().boxed();
        }
        if deliver(chunks, to_client, claim.as_deref()).await.is_err() {
            stop.cancel();
        }
        delivered.cancel();
        Ok(())
    };
    let up = || async move {
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            passed = pass_on(&mut from_client, to_server, claim.clone(), lender) => passed?,
        }
        // A close with unread bytes is a reset, which discards what the client has yet to get.
        tokio::select! {
            discarded = pass_on(&mut from_client, tokio::io::sink(), None, None) => discarded,
            () = delivered.cancelled().then(|()| tokio::time::sleep(LINGER)) => Ok(()),
        }
    };
    let role = || async move {
        role_ended(ending).await;
        stop.cancel();
        tokio::time::sleep(LINGER).await;
    };
    tokio::select! {
        // An error says that the client is gone.
        _ = futures_util::future::try_join(down(), up()) => {}
        () = role() => {}
        Some(()) = OptionFuture::from(claim.as_deref().map(Claim::until_cut)) => {}
    }
}

/// Reads the server's bytes. After `stop` they end with those that have arrived.
fn read_until(
    server: impl AsyncRead + Unpin + Send + 'static,
    claim: Option<Arc<Claim>>,
    stop: CancellationToken,
) -> Chunks {
    let mut chunks = read_chunks(server, claim).err_into();
    let mut stopped = Box::pin(stop.cancelled_owned());
    Box::pin(stream::poll_fn(move |cx| {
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
/// A message may write, so on the primary it takes a turn with the loans of `lender` (INV-LOAN-4).
///
/// # Errors
/// The client's connection is broken.
#[expect(clippy::disallowed_methods, reason = "a grace period")]
async fn pass_on(
    client: &mut (impl AsyncRead + Unpin),
    mut server: impl AsyncWrite + Unpin,
    claim: Option<Arc<Claim>>,
    lender: Option<Arc<NodePorts>>,
) -> io::Result<()> {
    let mut chunks = read_chunks(client, claim);
    while let Some(chunk) = chunks.try_next().await? {
        if let Some(node) = &lender {
            let turn = node.requests.take_turn(&Method::CONNECT, "").await;
            tokio::spawn(tokio::time::sleep(MESSAGE_TURN).map(|()| drop(turn)));
        }
        if send(&mut server, &chunk).await.is_err() {
            break;
        }
    }
    // The server may have closed already.
    let _ = server.shutdown().await;
    Ok(())
}

async fn send(to: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    to.write_all(bytes).await?;
    to.flush().await
}

/// Never ends without an ending.
async fn role_ended(ending: Option<Ending>) {
    let Some(Ending(node, url)) = ending else {
        return std::future::pending().await;
    };
    if let Some(url) = url {
        replaced(&*node.cluster, &url).await;
        #[expect(clippy::disallowed_methods, reason = "a grace period")]
        return tokio::time::sleep(LAST_WORDS).await;
    }
    loop {
        let changed = node.cluster.primary_changed();
        if node.cluster.primary() != Primary::Here {
            return;
        }
        changed.await;
    }
}
