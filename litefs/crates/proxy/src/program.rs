//! Sends requests to the program, and keeps its connections for a moment.
//!
//! The pool of hyper-util serves any number of hosts, which took a tenth of a request's time. This
//! one has a single list, newest last.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use hyper::header::{HOST, HeaderValue};
use hyper::http::uri::{Authority, PathAndQuery};
use hyper::{Request, Response};
use parking_lot::Mutex;
use tokio::time::Instant;
use tower_service::Service as _;

use super::body::AttemptBody;
use super::links::{self, CONNECT, Link, SendError};
use litefs_net::Dialer;
use litefs_net::allowance::{Allowance, LimitedConnector};

/// A program may close an idle connection just when a request is sent on it. The outcome of that
/// request is unknown. No usual server closes a connection so soon after a response.
const KEPT_FOR: Duration = Duration::from_secs(1);
const MAX_HEADERS: usize = 200;
/// How often a request whose connection is slow to open looks for an idle one.
const LOOK: Duration = Duration::from_millis(10);

type Sender = SendRequest<AttemptBody>;

/// The connection that a request needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    /// Any that is kept.
    Plain,
    /// One of its own. A stream would keep the wide buffers of an earlier download for hours.
    Endless,
    /// HTTP/2 with prior knowledge.
    Grpc,
}

/// The connections to the program.
pub(super) struct Program {
    pub(super) authority: Authority,
    connector: LimitedConnector,
    grpc: Link,
    /// A leaf lock.
    kept: Arc<Mutex<Kept>>,
}

#[derive(Default)]
struct Kept {
    /// With the time of the last response's head. Its body may still be on its way.
    senders: VecDeque<(Instant, Sender)>,
    has_task: bool,
}

impl Program {
    pub(super) fn new(authority: Authority, allowance: &Arc<Allowance>) -> Program {
        let connector = Dialer::Plain.within(CONNECT);
        let connector = LimitedConnector::to_program(connector, allowance.clone());
        Program {
            authority,
            grpc: Link::of_http2(connector.clone(), KEPT_FOR),
            connector,
            kept: Arc::default(),
        }
    }

    /// Sends a request. Only that of gRPC has an authority in its address.
    pub(super) async fn send(
        &self,
        way: Way,
        mut request: Request<AttemptBody>,
    ) -> Result<Response<Incoming>, SendError> {
        if way == Way::Grpc {
            return self.grpc.send(request).await;
        }
        // A client of HTTP/1.0 need not name the host.
        if !request.headers().contains_key(HOST)
            && let Ok(host) = HeaderValue::from_str(self.authority.as_str())
        {
            request.headers_mut().insert(HOST, host);
        }
        loop {
            let (mut sender, is_new) = match (way == Way::Plain).then(|| self.take()).flatten() {
                Some(sender) => (sender, false),
                None => Box::pin(self.connect_or_take(way)).await?,
            };
            match sender.try_send_request(request).await {
                Ok(response) => {
                    if way == Way::Plain {
                        self.keep(sender);
                    }
                    return Ok(response);
                }
                // hyper returns a request of which it has written nothing.
                Err(mut error) => match error.take_message().filter(|_| !is_new) {
                    Some(unsent) => request = unsent,
                    None => return Err(SendError::broken(&error.into_error())),
                },
            }
        }
    }

    /// Returns a new connection, or one that becomes idle sooner, and whether it is new. A program
    /// whose backlog is full drops the SYN, and Linux repeats that only after a second.
    async fn connect_or_take(&self, way: Way) -> Result<(Sender, bool), SendError> {
        let idle = async {
            loop {
                tokio::time::sleep(LOOK).await;
                if let Some(sender) = self.take() {
                    return sender;
                }
            }
        };
        tokio::select! {
            biased;
            new = self.connect() => Ok((new?, true)),
            kept = idle, if way == Way::Plain => Ok((kept, false)),
        }
    }

    async fn connect(&self) -> Result<Sender, SendError> {
        let uri = links::uri(&self.authority, &PathAndQuery::from_static("/"));
        let io = self.connector.clone().call(uri).await;
        let io = io.map_err(|error| SendError::unconnected(&error))?;
        let shaken = links::http1(MAX_HEADERS).handshake(io).await;
        let (sender, connection) = shaken.map_err(|error| SendError::unconnected(&error))?;
        // The task ends after the last response of the sender, or with an upgrade.
        tokio::spawn(connection.with_upgrades());
        Ok(sender)
    }

    /// Takes the newest connection that is idle.
    fn take(&self) -> Option<Sender> {
        let senders = &mut self.kept.lock().senders;
        let Some(index) = senders.iter().rposition(|(_, it)| it.is_ready()) else {
            senders.retain(|(_, it)| !it.is_closed());
            return None;
        };
        let (at, sender) = senders.remove(index)?;
        (at.elapsed() < KEPT_FOR).then_some(sender)
    }

    fn keep(&self, sender: Sender) {
        let mut kept = self.kept.lock();
        kept.senders.push_back((Instant::now(), sender));
        if !std::mem::replace(&mut kept.has_task, true) {
            tokio::spawn(close_old(Arc::downgrade(&self.kept)));
        }
    }
}

/// Closes connections as they get old, until none is left. A response on its way goes on.
async fn close_old(kept: Weak<Mutex<Kept>>) {
    let next_end = || {
        let shared = kept.upgrade()?;
        let Kept { senders, has_task } = &mut *shared.lock();
        senders.retain(|(at, _)| at.elapsed() < KEPT_FOR);
        *has_task = !senders.is_empty();
        Some(senders.front()?.0 + KEPT_FOR)
    };
    while let Some(end) = next_end() {
        tokio::time::sleep_until(end.max(Instant::now() + KEPT_FOR / 10)).await;
    }
}
