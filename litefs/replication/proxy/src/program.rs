//! Sends requests to the program, and keeps its connections for a moment.
//!
//! The pool of hyper-util serves any number of hosts, which took a tenth of a request's time. This
//! one has a single list, newest last.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use hyper::header::{AUTHORIZATION, HOST, HeaderValue};
use hyper::http::uri::{Authority, PathAndQuery};
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::time::Instant;
use tower_service::Service as _;

use super::body::AttemptBody;
use super::held_writes::HeldWrites;
use super::links::{self, CONNECT, Link, SendError};
use litefs_net::idle::{self, Detachable, Recording, Unanswered, WeakDetachable};
use litefs_net::memory_budget::{Claim, Limited, LimitedConnector, MemoryBudget, Use};
use litefs_net::{Connector, Dialer};

/// A program may close an idle connection just when a request is sent on it. The outcome of that
/// request is unknown. No usual server closes a connection so soon after a response.
const KEPT_FOR: Duration = Duration::from_secs(1);
/// A connection with larger buffers is not kept again. Steady small requests would otherwise hold
/// the memory that a download has taken.
const KEPT_BUFFERS_LEN: usize = 1 << 20;
pub(super) const MAX_HEADERS: usize = 200;
/// How often a request whose connection is slow to open looks for an idle one.
const LOOK: Duration = Duration::from_millis(10);

/// The sending end of a connection.
struct Sender {
    http: SendRequest<AttemptBody>,
    claim: Arc<Claim>,
    io: WeakDetachable<Limited>,
}

/// A request that the program has got.
pub(super) enum Sent {
    Answered(Response<Incoming>),
    Idle(Unanswered<Limited>),
}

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
    plain: LimitedConnector,
    endless: LimitedConnector,
    grpc: Link,
    /// A leaf lock.
    kept: Arc<Mutex<Kept>>,
    pub(super) held_writes: HeldWrites,
    /// The connections for clients of other machines.
    for_strangers: Option<Box<Program>>,
}

#[derive(Default)]
struct Kept {
    /// With the time of the last response's head. Its body may still be on its way.
    senders: VecDeque<(Instant, Sender)>,
    has_task: bool,
}

impl Program {
    pub(super) fn new(authority: &Authority, budget: &Arc<MemoryBudget>) -> Program {
        let connector = Dialer::Plain.within(CONNECT);
        let with = |connector| Program::with(authority.clone(), connector, budget);
        Program {
            for_strangers: Some(Box::new(with(connector.clone().without_loopback()))),
            ..with(connector)
        }
    }

    /// Returns the connections for a client. Only a local one comes from loopback.
    pub(super) fn for_client(&self, is_loopback: bool) -> &Program {
        (self.for_strangers.as_deref().filter(|_| !is_loopback)).unwrap_or(self)
    }

    fn with(authority: Authority, connector: Connector, budget: &Arc<MemoryBudget>) -> Program {
        let connector = LimitedConnector::new(connector, budget.clone());
        let endless = connector.clone().with_small_buffer();
        Program {
            authority,
            grpc: Link::of_http2(endless.clone(), KEPT_FOR),
            plain: connector.with_growing_buffer(),
            endless,
            kept: Arc::default(),
            held_writes: HeldWrites::new(litefs_base::cpu_quota::expected_stall()),
            for_strangers: None,
        }
    }

    /// Sends a request. Only that of gRPC has an authority in its address.
    pub(super) async fn send(
        &self,
        way: Way,
        may_idle: bool,
        mut request: Request<AttemptBody>,
    ) -> Result<Sent, SendError> {
        if way == Way::Grpc {
            return self.grpc.send(request).await.map(Sent::Answered);
        }
        // A client of HTTP/1.0 need not name the host.
        if !request.headers().contains_key(HOST)
            && let Ok(host) = HeaderValue::from_str(self.authority.as_str())
        {
            request.headers_mut().insert(HOST, host);
        }
        let is_reusable = way == Way::Plain && !logs_connection_in(request.headers());
        loop {
            let (mut sender, is_new) = match (way == Way::Plain).then(|| self.take()).flatten() {
                Some(sender) => (sender, false),
                None => Box::pin(self.connect_or_take(way)).await?,
            };
            let io = may_idle.then(|| sender.io.upgrade()).flatten();
            let recording = io
                .as_ref()
                .filter(|_| way == Way::Endless)
                .map(Recording::begin);
            let idle = async {
                let io = io?;
                #[expect(clippy::disallowed_methods, reason = "a deadline")]
                tokio::time::sleep(idle::AFTER).await;
                Unanswered::detach(&io)
            };
            let sent = tokio::select! {
                biased;
                sent = sender.http.try_send_request(request) => sent,
                Some(request) = idle => return Ok(Sent::Idle(request)),
            };
            match sent {
                Ok(response) => {
                    if is_reusable {
                        self.keep(sender);
                    }
                    return Ok(Sent::Answered(match recording {
                        Some(recording) => recording.add_to(response),
                        None => response,
                    }));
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
                #[expect(clippy::disallowed_methods, reason = "this state has no signal")]
                tokio::time::sleep(LOOK).await;
                if let Some(sender) = self.take() {
                    return sender;
                }
            }
        };
        tokio::select! {
            biased;
            new = self.connect(way) => Ok((new?, true)),
            kept = idle, if way == Way::Plain => Ok((kept, false)),
        }
    }

    async fn connect(&self, way: Way) -> Result<Sender, SendError> {
        let uri = links::uri(&self.authority, &PathAndQuery::from_static("/"));
        let mut connector = match way {
            Way::Plain => self.plain.clone(),
            Way::Endless | Way::Grpc => self.endless.clone(),
        };
        let io = connector.call(uri).await;
        let io = io.map_err(|error| SendError::unconnected(&error))?;
        let claim = io.inner().claim();
        let shared = Detachable::new(io.into_inner());
        let io = shared.downgrade();
        let shaken = links::http1(MAX_HEADERS)
            .handshake(TokioIo::new(shared))
            .await;
        let (http, connection) = shaken.map_err(|error| SendError::unconnected(&error))?;
        // The task ends after the last response of the sender, or with an upgrade.
        tokio::spawn(connection.with_upgrades());
        Ok(Sender { http, claim, io })
    }

    /// Takes the newest connection that is idle.
    fn take(&self) -> Option<Sender> {
        let senders = &mut self.kept.lock().senders;
        let Some(index) = senders.iter().rposition(|(_, it)| it.http.is_ready()) else {
            senders.retain(|(_, it)| !it.http.is_closed());
            return None;
        };
        let (at, sender) = senders.remove(index)?;
        (at.elapsed() < KEPT_FOR).then_some(sender)
    }

    fn keep(&self, sender: Sender) {
        if sender.claim.len_of(Use::Speed) > KEPT_BUFFERS_LEN {
            return; // its response goes on
        }
        let mut kept = self.kept.lock();
        kept.senders.push_back((Instant::now(), sender));
        if !std::mem::replace(&mut kept.has_task, true) {
            tokio::spawn(close_old(Arc::downgrade(&self.kept)));
        }
    }
}

/// Returns whether a request's login may hold for all later requests on its connection, which would
/// be those of other visitors (RFC 4559, 6).
fn logs_connection_in(request: &HeaderMap) -> bool {
    request.get_all(AUTHORIZATION).iter().any(|value| {
        let value = value.as_bytes().trim_ascii_start();
        ["NTLM", "Negotiate", "Kerberos"].iter().any(|scheme| {
            (value.get(..scheme.len())).is_some_and(|it| it.eq_ignore_ascii_case(scheme.as_bytes()))
        })
    })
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
        #[expect(clippy::disallowed_methods, reason = "periodic work")]
        tokio::time::sleep_until(end.max(Instant::now() + KEPT_FOR / 10)).await;
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn a_connection_with_large_buffers_finishes_its_response_and_closes() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let program = Program::new(&address.parse().unwrap(), &Arc::default());
        let mut sender = program.connect(Way::Plain).await.unwrap();
        sender.http.ready().await.unwrap();
        let _buffers = sender.claim.add(Use::Speed, KEPT_BUFFERS_LEN + 1);
        // With this time it is taken on a slow machine too.
        let at = Instant::now() + 100 * KEPT_FOR;
        program.kept.lock().senders.push_back((at, sender));

        let (mut tcp, _) = listener.accept().await.unwrap();
        let head = async {
            assert!(tcp.read(&mut [0; 4096]).await.unwrap() > 0);
            let head = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n";
            tcp.write_all(head).await.unwrap();
        };
        let request = Request::new(AttemptBody::default());
        let (response, ()) = tokio::join!(program.send(Way::Plain, false, request), head);
        let Ok(Sent::Answered(response)) = response else {
            panic!("no response")
        };
        assert!(program.kept.lock().senders.is_empty());
        tcp.write_all(b"ok").await.unwrap();
        assert_eq!(response.collect().await.unwrap().to_bytes(), "ok");
        assert_eq!(tcp.read(&mut [0; 4096]).await.unwrap(), 0);
    }
}
