//! Reads the body of a request, within a length and at a least pace.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, BodyDataStream, Bytes, HttpBody as _};
use futures_util::{StreamExt as _, stream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use super::{MAX_BUFFERED_LEN, NodeError, SMALL_LEN};
use litefs_base::timeouts::BODY_STALL;

/// Each byte earns its client this much time, so a body must keep to 1000 bytes a second.
const TIME_PER_BYTE: Duration = Duration::from_millis(1);

struct Paced {
    chunks: BodyDataStream,
    /// How much longer the node waits for the client. Time in which it does not read is free.
    patience: Duration,
}

impl Paced {
    fn new(body: Body) -> Paced {
        Paced {
            chunks: body.into_data_stream(),
            patience: BODY_STALL,
        }
    }

    async fn next(&mut self) -> Result<Option<Bytes>, NodeError> {
        let began = Instant::now();
        let chunk = timeout(self.patience, self.chunks.next()).await;
        let chunk = chunk.map_err(|_| NodeError::TooSlow)?.transpose();
        let chunk = chunk.map_err(|error| NodeError::BadValue {
            what: format!("the body of the request broke off: {error}"),
            remedy: "send the request again".to_owned(),
        })?;
        let earned = TIME_PER_BYTE * chunk.as_ref().map_or(0, len_of);
        self.patience = (self.patience.saturating_sub(began.elapsed()) + earned).min(BODY_STALL);
        Ok(chunk)
    }
}

fn len_of(chunk: &Bytes) -> u32 {
    u32::try_from(chunk.len()).unwrap_or(u32::MAX)
}

/// Returns a body that fails once its client is too slow.
pub(super) fn paced(body: Body) -> Body {
    let chunks = stream::try_unfold(Paced::new(body), |mut body| async {
        let chunk = body.next().await.map_err(io::Error::other)?;
        io::Result::Ok(chunk.map(|chunk| (chunk, body)))
    });
    Body::from_stream(chunks)
}

/// Reads a whole body. Returns it with its share of `memory`, which has a permit for each byte.
pub(super) async fn collect(
    body: Body,
    max_len: usize,
    memory: &Arc<Semaphore>,
) -> Result<(Body, Vec<OwnedSemaphorePermit>), NodeError> {
    if body.size_hint().lower() > max_len as u64 {
        return Err(NodeError::TooLarge { max_len });
    }
    let (mut body, mut bytes, mut share) = (Paced::new(body), Vec::new(), Vec::new());
    let step = u32::try_from(SMALL_LEN).unwrap_or(u32::MAX);
    let no_room = |_| {
        NodeError::TooMany(format!(
            "{} MiB of bodies at a time",
            MAX_BUFFERED_LEN >> 20
        ))
    };
    while let Some(chunk) = body.next().await? {
        let len = bytes.len() + chunk.len();
        if len > max_len {
            return Err(NodeError::TooLarge { max_len });
        }
        while len > (share.len() + 1) * SMALL_LEN {
            share.push(
                memory
                    .clone()
                    .try_acquire_many_owned(step)
                    .map_err(no_room)?,
            );
        }
        bytes.extend_from_slice(&chunk);
    }
    Ok((bytes.into(), share))
}
