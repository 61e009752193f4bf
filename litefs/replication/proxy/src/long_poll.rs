//! Waits in little memory for the response to a forwarded GET, which may be a long poll.
//!
//! Nothing in a request says that it is one. So each GET is let in as a page. Once it has waited
//! for [`STALL`], it must fit into the share of the streams. Polls thus leave room for pages.

use hyper::Response;
use hyper::body::Incoming;

use super::inbound::Inbound;
use super::links::{self, SendError};
use super::program::MAX_HEADERS;
use litefs_net::idle::Unanswered;
use litefs_net::memory_budget::{Limited, STALL, Use};

/// The memory of a waiting request, without its head: its futures, its two sockets, and TLS.
const WAITING_LEN: usize = 18 << 10;

pub(super) async fn wait(
    inbound: &mut Inbound,
    mut request: Unanswered<Limited>,
) -> Result<Response<Incoming>, SendError> {
    let claim = inbound.claim().cloned().ok_or(SendError::Full)?;
    let len = WAITING_LEN + inbound.compact();
    inbound.kept.memory = vec![claim.add(Use::Read, len)];
    if tokio::time::timeout(STALL, request.until_answered())
        .await
        .is_err()
    {
        inbound.kept.memory = vec![claim.try_last(len).ok_or(SendError::Full)?];
        request.until_answered().await;
    }
    // All polls may get their responses at once. Those wait in the kernel for their turn.
    inbound.kept.memory = vec![claim.take(Use::Request, inbound.memory_len()).await];
    let response = Box::pin(request.response(links::http1(MAX_HEADERS))).await;
    response.map_err(|error| SendError::broken(&error))
}
