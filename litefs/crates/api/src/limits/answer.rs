//! Sends a long answer, and ends the connection of a client that stops reading it.
//!
//! hyper has no timeout for writes. It stops polling a body while the socket is full, so a task
//! beside it has to keep the time.

use axum::body::{Body, Bytes, HttpBody as _};
use axum::http::header;
use axum::response::Response;
use futures_util::{StreamExt as _, stream};
use tokio::sync::mpsc::{self, error::SendTimeoutError};
use tokio_util::sync::CancellationToken;

use super::{Place, SMALL_LEN};
use litefs_base::timeouts::BODY_STALL;

type Chunk = Result<Bytes, axum::Error>;

/// Returns the same answer, which keeps `place` until it is sent.
pub(super) fn watched(
    response: Response,
    place: Place,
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
        tokio::select! {
            () = to.closed() => {}
            sent = pass_on(body, &to) => if let Err(SendTimeoutError::Timeout(_)) = sent {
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

async fn pass_on(body: Body, to: &mpsc::Sender<Chunk>) -> Result<(), SendTimeoutError<Chunk>> {
    let mut chunks = body.into_data_stream();
    while let Some(mut chunk) = chunks.next().await {
        while let Ok(bytes) = &mut chunk
            && bytes.len() > SMALL_LEN
        {
            to.send_timeout(Ok(bytes.split_to(SMALL_LEN)), BODY_STALL)
                .await?;
        }
        to.send_timeout(chunk, BODY_STALL).await?;
    }
    Ok(())
}
