//! Sends a long answer, and ends the connection of a client that stops reading it.
//!
//! hyper has no timeout for writes. It stops polling a body while the socket is full, so a task
//! beside it has to keep the time.

use std::sync::Arc;

use axum::body::{Body, Bytes, HttpBody as _};
use axum::http::header;
use axum::response::Response;
use futures_util::{StreamExt as _, stream};
use tokio::sync::mpsc::{self, error::SendTimeoutError};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use super::{QuotaSlot, SMALL_LEN};
use litefs_base::timeouts::BODY_STALL;
use litefs_net::memory_budget::{Claim, Part, STALL, Use};

/// The bytes that hyper and the channel hold for a client that does not read.
const QUEUED_LEN: usize = 3 * SMALL_LEN;

type Chunk = Result<Bytes, axum::Error>;
type Sent = Result<(), SendTimeoutError<Chunk>>;

/// Returns the same answer, which keeps `place` until it is sent.
pub(super) fn watched(
    response: Response,
    place: QuotaSlot,
    connection: &CancellationToken,
) -> Response {
    let (mut head, body) = response.into_parts();
    if let Some(len) = body.size_hint().exact() {
        if len <= SMALL_LEN as u64 {
            return Response::from_parts(head, body);
        }
        head.headers.insert(header::CONTENT_LENGTH, len.into());
    }
    let (to, mut chunks) = mpsc::channel(1);
    let connection = connection.clone();
    tokio::spawn(async move {
        let claim = place.memory.as_deref().map(Part::claim);
        tokio::select! {
            () = to.closed() => {}
            sent = pass_on(body, &to, claim) => if let Err(SendTimeoutError::Timeout(_)) = sent {
                connection.cancel();
                // An end of the body now would look like a whole answer.
                to.closed().await;
            }
        }
        drop(place);
    });
    let body = Body::from_stream(stream::poll_fn(move |cx| chunks.poll_recv(cx)));
    Response::from_parts(head, body)
}

/// Waits for room for a chunk. A client that has stalled pays for the chunks that hyper has queued.
async fn send(to: &mpsc::Sender<Chunk>, chunk: Chunk, claim: Option<&Arc<Claim>>) -> Sent {
    let Some(claim) = claim else {
        return to.send_timeout(chunk, BODY_STALL).await;
    };
    let began = Instant::now();
    let chunk = match to.send_timeout(chunk, STALL).await {
        Err(SendTimeoutError::Timeout(chunk)) => chunk,
        sent => return sent,
    };
    let _queued = claim.add(Use::Speed, QUEUED_LEN);
    claim.set_waiting(Some(began));
    claim.make_room(Use::Request, 0);
    let room = tokio::select! {
        room = timeout_at(began + BODY_STALL, to.reserve()) => room.ok(),
        () = claim.until_cut() => None,
    };
    claim.set_waiting(None);
    match room {
        Some(Ok(room)) => room.send(chunk),
        Some(Err(_)) => return Err(SendTimeoutError::Closed(chunk)),
        None => return Err(SendTimeoutError::Timeout(chunk)),
    }
    Ok(())
}

async fn pass_on(body: Body, to: &mpsc::Sender<Chunk>, claim: Option<&Arc<Claim>>) -> Sent {
    let mut chunks = body.into_data_stream();
    while let Some(mut chunk) = chunks.next().await {
        while let Ok(bytes) = &mut chunk
            && bytes.len() > SMALL_LEN
        {
            send(to, Ok(bytes.split_to(SMALL_LEN)), claim).await?;
        }
        send(to, chunk, claim).await?;
    }
    Ok(())
}
