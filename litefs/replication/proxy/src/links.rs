//! Pooled connections to other nodes, and what they share with those to the program.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::{HOST, HeaderValue};
use hyper::http::uri::{Authority, PathAndQuery, Scheme};
use hyper::{Request, Response, Uri};
use hyper_util::client::legacy;
use hyper_util::rt::TokioIo;

use super::body::AttemptBody;
use super::room::{self, MuxSlot};
use litefs_net::memory_budget::{LimitedConnector, MemoryBudget};
use litefs_net::mux::MuxConnection;
use litefs_net::{Dialer, NODE_IDLE, pool_builder};

/// How long it may take to connect.
pub(super) const CONNECT: Duration = Duration::from_secs(2);
/// Headers of an answer, at most. Nodes add theirs to those of a program.
pub(super) const MAX_HEAD_LEN: usize = 256 << 10;
const MAX_NODE_HEADERS: usize = 300;

/// Sends requests over pooled connections.
#[derive(Clone)]
pub(super) struct Link(legacy::Client<LimitedConnector, AttemptBody>);

/// Why there is no answer.
#[derive(Debug)]
pub(super) enum SendError {
    /// Nobody listens there.
    Refused(String),
    /// Nothing was sent, or it is certain that nothing was read.
    Connect(String),
    /// Something was sent.
    Broken(String),
    /// It was sent, and there is no room to wait for its response.
    Full,
}

impl SendError {
    pub(super) fn unconnected(error: &(dyn Error + 'static)) -> SendError {
        match is_refused(error) {
            true => SendError::Refused(innermost(error)),
            false => SendError::Connect(innermost(error)),
        }
    }

    pub(super) fn broken(error: &(dyn Error + 'static)) -> SendError {
        SendError::Broken(innermost(error))
    }

    pub(super) fn why(&self) -> &str {
        match self {
            SendError::Refused(why) | SendError::Connect(why) | SendError::Broken(why) => why,
            SendError::Full => {
                "the program has not responded yet, and the primary has no room to wait"
            }
        }
    }
}

impl Link {
    /// Speaks HTTP/2 with prior knowledge.
    pub(super) fn of_http2(connector: LimitedConnector, idle: Duration) -> Link {
        let mut builder = pool_builder();
        builder.http2_only(true).pool_idle_timeout(idle);
        Link(builder.build(connector))
    }

    /// To other nodes.
    pub(super) fn to_nodes(dialer: &Dialer, budget: &Arc<MemoryBudget>) -> Link {
        let connector = dialer.within(CONNECT).with_keepalive();
        let mut builder = pool_builder();
        builder
            .pool_idle_timeout(NODE_IDLE)
            .http1_preserve_header_case(true)
            .http1_title_case_headers(true)
            .http1_max_buf_size(MAX_HEAD_LEN)
            .http1_max_headers(MAX_NODE_HEADERS);
        Link(builder.build(LimitedConnector::new(connector, budget.clone())))
    }

    pub(super) async fn send(
        &self,
        request: Request<AttemptBody>,
    ) -> Result<Response<Incoming>, SendError> {
        let sent = self.0.request(request).await;
        sent.map_err(|error| match error.is_connect() {
            true => SendError::unconnected(&error),
            false => SendError::broken(&error),
        })
    }
}

/// Sends a request to a node over a pipe of its own, as [`Link::to_nodes`] would.
pub(super) async fn send_by_mux(
    mux: &MuxConnection,
    slot: Option<MuxSlot>,
    mut request: Request<AttemptBody>,
) -> Result<Response<Incoming>, SendError> {
    let uri = std::mem::take(request.uri_mut()).into_parts();
    *request.uri_mut() = uri.path_and_query.map(Uri::from).unwrap_or_default();
    if let Some(Ok(host)) = uri.authority.map(|at| HeaderValue::from_str(at.as_str())) {
        request.headers_mut().entry(HOST).or_insert(host);
    }
    let (pipe, fate) = mux.pipe();
    let exchange = async {
        let shaken = http1(MAX_NODE_HEADERS).handshake(TokioIo::new(pipe)).await;
        let (mut sender, connection) = shaken?;
        let fate = fate.clone();
        let backlog_len = move || fate.backlog_len();
        room::exchange(slot, backlog_len, connection, sender.send_request(request)).await
    };
    exchange.await.map_err(|error| match fate.is_unread() {
        true => SendError::Connect(innermost(&error)),
        false => SendError::Broken(innermost(&error)),
    })
}

/// Returns the settings of one connection, whose responses may have so many headers.
pub(super) fn http1(max_headers: usize) -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder
        .preserve_header_case(true)
        .title_case_headers(true)
        .max_buf_size(MAX_HEAD_LEN)
        .max_headers(max_headers);
    builder
}

fn is_refused(error: &(dyn Error + 'static)) -> bool {
    let io = causes(error).find_map(|cause| cause.downcast_ref::<io::Error>());
    io.is_some_and(|io| io.kind() == io::ErrorKind::ConnectionRefused)
}

/// The cause that says most.
fn innermost(error: &(dyn Error + 'static)) -> String {
    causes(error).last().unwrap_or(error).to_string()
}

/// Iterates over `error` and the chain of its sources.
fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

/// Makes the address of a request to a server.
pub(super) fn uri(authority: &Authority, path: &PathAndQuery) -> Uri {
    let mut parts = hyper::http::uri::Parts::default();
    parts.scheme = Some(Scheme::HTTP);
    parts.authority = Some(authority.clone());
    parts.path_and_query = Some(path.clone());
    // All three parts are there, so it is one.
    Uri::from_parts(parts).unwrap_or_default()
}

/// Reads host and port of a node's URL.
pub(super) fn authority_of(url: &str) -> Option<Authority> {
    url.parse::<Uri>().ok()?.into_parts().authority
}
