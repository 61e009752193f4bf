//! One connection to the node, from its first byte to its last request.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tower_service::Service as _;

use super::{Forwarded, NodeError, access};
use crate::net::{Admitted, Lobby, Origin, Seat, Slot, admit};
use crate::security::Security;

/// A proxy takes 200 headers from a client, and adds some.
const MAX_HEADERS: usize = 256;
/// A client has so long for its handshake, and again for the line and headers of each request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Requests at a time on one connection of HTTP/2.
const MAX_STREAMS: u32 = 100;
/// How often a silent client of HTTP/2 is asked whether it is there.
const PING: Duration = Duration::from_secs(20);

/// What all connections of a node share.
pub(super) struct Connections {
    pub(super) router: Router,
    pub(super) forwarded: Option<Arc<dyn Forwarded>>,
    /// Slots of the connections that carry forwarded requests.
    pub(super) forwarding: Arc<Semaphore>,
    pub(super) security: Option<Arc<Security>>,
    pub(super) lobby: Lobby,
    pub(super) closing: CancellationToken,
}

/// The other end of one connection.
struct Client {
    origin: Origin,
    slot: Mutex<Slot>,
    /// Its place in the lobby, until a request of it is allowed.
    seat: Mutex<Option<Seat>>,
}

impl Connections {
    /// Serves a client of the port.
    pub(super) async fn serve_tcp(self: Arc<Self>, slot: Slot, tcp: TcpStream, from: SocketAddr) {
        let evicted = CancellationToken::new();
        let seat = self.is_guarded().then(|| self.lobby.enter(evicted.clone()));
        evicted
            .run_until_cancelled(self.admit_and_serve(slot, seat, tcp, from))
            .await;
    }

    fn is_guarded(&self) -> bool {
        self.security
            .as_ref()
            .is_some_and(|security| !security.allows_plaintext())
    }

    async fn admit_and_serve(
        self: Arc<Self>,
        slot: Slot,
        seat: Option<Seat>,
        tcp: TcpStream,
        from: SocketAddr,
    ) {
        let admitting = admit(tcp, from.ip(), self.security.as_ref());
        let admitted = tokio::select! {
            admitted = admitting => admitted,
            () = tokio::time::sleep(HEADER_TIMEOUT) => return,
            () = self.closing.cancelled() => return,
        };
        match admitted {
            Ok(admitted) => self.serve(slot, seat, admitted).await,
            // The other end reports the reason. Strangers must not fill this node's log.
            Err(error) => tracing::debug!(%from, %error, "handshake failed"),
        }
    }

    /// Answers requests until the connection ends.
    pub(super) async fn serve(self: Arc<Self>, slot: Slot, seat: Option<Seat>, admitted: Admitted) {
        let client = Arc::new(Client {
            origin: admitted.origin,
            slot: Mutex::new(slot),
            seat: Mutex::new(seat),
        });
        let this = self.clone();
        let service = service_fn(move |request| {
            let (this, client) = (this.clone(), client.clone());
            async move { Ok::<_, Infallible>(this.answer(&client, request).await) }
        });
        let io = TokioIo::new(admitted.stream);
        if admitted.is_http2 {
            let http = http2::Builder::new(TokioExecutor::new())
                .timer(TokioTimer::new())
                .max_concurrent_streams(MAX_STREAMS)
                .keep_alive_interval(PING)
                .serve_connection(io, service);
            self.run(http, |http| http.graceful_shutdown()).await;
        } else {
            let http = http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(HEADER_TIMEOUT)
                .max_headers(MAX_HEADERS)
                .serve_connection(io, service)
                .with_upgrades();
            self.run(http, |http| http.graceful_shutdown()).await;
        }
    }

    async fn run<F: Future<Output = hyper::Result<()>>>(&self, http: F, end: impl Fn(Pin<&mut F>)) {
        let mut http = pin!(http);
        let result = tokio::select! {
            result = &mut http => result,
            () = self.closing.cancelled() => {
                end(http.as_mut());
                http.await
            }
        };
        if let Err(error) = result {
            tracing::debug!(%error, "connection ended");
        }
    }

    async fn answer(&self, client: &Client, mut request: Request<Incoming>) -> Response {
        let Client { origin, slot, seat } = client;
        if self.is_guarded()
            && let Err(refusal) = access::check(origin, &mut request)
        {
            return as_last(refusal.into_response());
        }
        *seat.lock() = None;
        let forwarded = self.forwarded.as_ref();
        let response = match forwarded.filter(|forwarded| forwarded.takes(request.headers())) {
            Some(_) if !move_to(&self.forwarding, slot) => no_room(),
            Some(forwarded) => forwarded.handle(request).await,
            None => self.router.clone().call(request).await.into_response(),
        };
        let is_upgrade = response.status() == StatusCode::SWITCHING_PROTOCOLS;
        match origin {
            Origin::Tls(session) if !is_upgrade && session.is_outdated() => as_last(response),
            _ => response,
        }
    }
}

/// Gives a connection a slot of another kind for its own, unless it has one or there is none.
fn move_to(kind: &Arc<Semaphore>, slot: &Mutex<Slot>) -> bool {
    let mut slot = slot.lock();
    if !Arc::ptr_eq(slot.semaphore(), kind) {
        let Ok(other) = kind.clone().try_acquire_owned() else {
            return false;
        };
        *slot = other;
    }
    true
}

fn no_room() -> Response {
    let what = "it answers as many forwarded requests as it can; nothing of this one was done";
    let mut response = NodeError::NotReady(what.to_owned()).into_response();
    response
        .headers_mut()
        .insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
    as_last(response)
}

/// Has the connection end after this answer.
fn as_last(mut response: Response) -> Response {
    response
        .headers_mut()
        .insert(header::CONNECTION, HeaderValue::from_static("close"));
    response
}
