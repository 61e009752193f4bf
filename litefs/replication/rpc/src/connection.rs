//! One connection to the node, from its first byte to its last request.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Body;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::{HttpService, service_fn};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::net::{TcpStream, UnixStream};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::idle::{Idle, may_idle};
use super::limits::Limits;
use super::routes::Route;
use super::{Forwarded, NodeError, OwnNames, access, browsers};
use litefs_net::as_last;
use litefs_net::idle::Detachable;
use litefs_net::memory_budget::{MemoryBudget, head_len};
use litefs_net::mux::{self, Pipe};
use litefs_net::{Admitted, Lobby, LobbySlot, Origin, Slot, Strangers, admit, admit_local};
use litefs_security::Security;

/// A proxy takes 200 headers from a client, and adds some.
const MAX_HEADERS: usize = 256;
/// Bounds the head of a request. A proxy takes 64 KiB from a client, and adds some.
const MAX_HEAD_LEN: usize = 128 << 10;
/// The same for a connection that is known not to be a node's.
const MAX_CLIENT_HEAD_LEN: usize = 32 << 10;
/// A connection ends after a head that took more memory, because hyper would keep its buffer.
const KEPT_HEAD_LEN: usize = 32 << 10;
/// A client has so long for its handshake, and again for the line and headers of each request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Requests at a time on one connection of HTTP/2.
const MAX_STREAMS: u32 = 100;
/// How often a silent client of HTTP/2 is asked whether it is there.
const PING: Duration = Duration::from_secs(20);
/// How often a mux connection looks whether its secret is being replaced.
const OUTDATED: Duration = Duration::from_secs(1);

/// What all connections of a node share.
pub(super) struct Connections {
    pub(super) routes: Vec<Route>,
    pub(super) router: Router,
    pub(super) forwarded: Option<Arc<dyn Forwarded>>,
    /// Slots of the connections that carry forwarded requests.
    pub(super) forwarding: Arc<Semaphore>,
    pub(super) security: Arc<Security>,
    pub(super) names: OwnNames,
    pub(super) lobby: Lobby,
    pub(super) guards: Guards,
    pub(super) retiring: CancellationToken,
    /// Is notified of each forwarded request after `retiring`.
    pub(super) retired: tokio::sync::Notify,
    pub(super) closing: CancellationToken,
}

/// Keeps one client from crowding out the others.
pub(super) struct Guards {
    strangers: Strangers,
    of_clients: Limits,
    of_nodes: Limits,
}

impl Guards {
    pub(super) fn new(of_clients: Arc<MemoryBudget>) -> Guards {
        Guards {
            strangers: Strangers::default(),
            of_clients: Limits::within(of_clients),
            of_nodes: Limits::default(),
        }
    }
}

/// The resources of one connection.
struct Client {
    slot: Mutex<Slot>,
    /// Its place in the lobby, until a request of it is allowed.
    lobby_slot: Mutex<Option<LobbySlot>>,
    /// Ends the connection at once.
    cut_off: CancellationToken,
    /// Set when the connection turns into a mux connection.
    mux: Mutex<Option<OnUpgrade>>,
    idle: Idle,
}

impl Client {
    fn new(slot: Slot, lobby: Option<&Lobby>) -> Arc<Client> {
        let cut_off = CancellationToken::new();
        Arc::new(Client {
            slot: Mutex::new(slot),
            lobby_slot: Mutex::new(lobby.map(|lobby| lobby.enter(cut_off.clone()))),
            cut_off,
            mux: Mutex::default(),
            idle: Idle::default(),
        })
    }

    /// An event stream gives its slot back, as a WebSocket does. Its memory bounds it.
    fn detach_events(&self, response: Response) -> Response {
        self.idle
            .detach_events(response, || drop(self.slot.lock().split(1)))
    }
}

impl Connections {
    /// Serves a client of the port.
    pub(super) async fn serve_tcp(self: Arc<Self>, slot: Slot, tcp: TcpStream, from: SocketAddr) {
        let strangers = &self.guards.strangers;
        if strangers.is_barred(from.ip(), Instant::now()) {
            return;
        }
        let client = Client::new(slot, Some(&self.lobby));
        // An idle connection keeps this future, so the parts that it does not need are boxed.
        let serving = || async {
            if let Some(admitted) = Box::pin(self.admit(tcp, from)).await {
                self.serve(client.clone(), admitted).await;
            }
        };
        tokio::select! {
            () = serving() => {}
            () = client.cut_off.cancelled() => {}
        }
        if client.lobby_slot.lock().is_some() {
            strangers.note_failure(from.ip(), Instant::now());
        }
    }

    /// Serves a client of the Unix socket.
    pub(super) async fn serve_local(self: Arc<Self>, slot: Slot, unix: UnixStream) {
        let client = Client::new(slot, None);
        let serving = self.serve(client.clone(), admit_local(unix));
        client.cut_off.run_until_cancelled(serving).await;
    }

    fn idle_runtime(&self) -> Handle {
        let runtime = self.forwarded.as_ref().and_then(|it| it.runtime());
        runtime.unwrap_or_else(Handle::current)
    }

    #[expect(clippy::disallowed_methods, reason = "a deadline")]
    async fn admit(&self, tcp: TcpStream, from: SocketAddr) -> Option<Admitted> {
        let admitting = admit(tcp, from.ip(), &self.security);
        let admitted = tokio::select! {
            admitted = admitting => admitted,
            () = tokio::time::sleep(HEADER_TIMEOUT) => return None,
            () = self.closing.cancelled() => return None,
        };
        // The other end reports the reason. Strangers must not fill this node's log.
        let admitted = admitted
            .inspect_err(|error| tracing::debug!(%from, %error, "handshake failed"))
            .ok()?;
        if admitted.origin.is_node() {
            self.guards.strangers.note_node(from.ip());
        }
        Some(admitted)
    }

    /// Answers requests until the connection ends.
    async fn serve(self: &Arc<Self>, client: Arc<Client>, admitted: Admitted) {
        let origin = admitted.origin;
        let max_head_len = match origin.is_node() {
            true => MAX_HEAD_LEN,
            false => MAX_CLIENT_HEAD_LEN,
        };
        let service = || self.service(client.clone(), origin.clone());
        if admitted.is_http2 {
            let hyper = |io| {
                let http = http2::Builder::new(TokioExecutor::new())
                    .timer(TokioTimer::new())
                    .max_concurrent_streams(MAX_STREAMS)
                    .keep_alive_interval(PING)
                    .serve_connection(TokioIo::new(io), service());
                self.run(http, |http| http.graceful_shutdown())
            };
            Box::pin(hyper(admitted.stream)).await;
        } else {
            let hyper = |io| {
                let http =
                    http1_builder(max_head_len).serve_connection(TokioIo::new(io), service());
                self.run(http.with_upgrades(), |http| http.graceful_shutdown())
            };
            client
                .idle
                .serve(Detachable::new(admitted.stream), hyper, || {
                    self.idle_runtime()
                })
                .await;
        }
        let upgrade = client.mux.lock().take();
        if let Some(upgrade) = upgrade {
            let serve_pipe = |slot, pipe| self.clone().serve_pipe(slot, pipe, origin.clone());
            let slots = &self.forwarding;
            let retired = async {
                self.retiring.run_until_cancelled(outdated(&origin)).await;
            };
            Box::pin(mux::serve(
                upgrade,
                slots,
                serve_pipe,
                retired,
                &self.closing,
            ))
            .await;
        }
    }

    /// Serves one pipe of a mux connection. A shutdown does not close it: its request is on the
    /// way, and the other node could not tell whether that was done.
    async fn serve_pipe(self: Arc<Self>, slot: Slot, pipe: Pipe, origin: Origin) {
        let client = Client::new(slot, None);
        let hyper = |io| {
            let service = self.service(client.clone(), origin.clone());
            let http = http1_builder(MAX_HEAD_LEN).serve_connection(TokioIo::new(io), service);
            // The other node reports a failure.
            async { drop(http.with_upgrades().await) }
        };
        let serving = client
            .idle
            .serve(Detachable::new(pipe), hyper, || self.idle_runtime());
        client.cut_off.run_until_cancelled(serving).await;
    }

    fn service(
        self: &Arc<Self>,
        client: Arc<Client>,
        origin: Origin,
    ) -> impl HttpService<Incoming, ResBody = Body, Error = Infallible, Future: Send + 'static> + use<>
    {
        let this = self.clone();
        service_fn(move |request| {
            let (this, client, origin) = (this.clone(), client.clone(), origin.clone());
            async move { Ok(this.answer(&client, &origin, request).await) }
        })
    }

    async fn run<F: Future<Output = hyper::Result<()>>>(&self, http: F, end: impl Fn(Pin<&mut F>)) {
        let mut http = pin!(http);
        let result = tokio::select! {
            // The stand-in of an idle request must be read before a shutdown.
            biased;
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

    async fn answer(
        &self,
        client: &Client,
        origin: &Origin,
        mut request: Request<Incoming>,
    ) -> Response {
        let Client {
            slot,
            lobby_slot,
            cut_off,
            ..
        } = client;
        if let Some(response) = client.idle.take_response() {
            return end_if_outdated(origin, client.detach_events(response));
        }
        if let Err(refusal) = access::check(&self.routes, origin, &mut request) {
            return as_last(refusal.into_response());
        }
        *lobby_slot.lock() = None;
        let forwarded = self.forwarded.as_ref();
        let response = match forwarded.filter(|forwarded| forwarded.takes(request.headers())) {
            Some(_) if !move_to(&self.forwarding, slot) => no_room(),
            Some(forwarded) if self.retiring.is_cancelled() => {
                self.retired.notify_one();
                end_unless_upgrade(forwarded.handle(request).await)
            }
            Some(forwarded) if may_idle(&request) => {
                client.detach_events(client.idle.wait_for(forwarded.handle(request)).await)
            }
            Some(forwarded) => forwarded.handle(request).await,
            None => {
                if let Err(refusal) = browsers::check(&self.names, origin, &request) {
                    return as_last(refusal.into_response());
                }
                if let Some((response, upgrade)) = mux::accept(&mut request) {
                    *client.mux.lock() = Some(upgrade);
                    return response;
                }
                let limits = match origin.is_node() {
                    true => &self.guards.of_nodes,
                    false => &self.guards.of_clients,
                };
                let query = request.uri().query().unwrap_or_default();
                let is_long = head_len(query, request.headers()) > KEPT_HEAD_LEN;
                let request = request.map(Body::new);
                let serving = limits.serve(&self.routes, self.router.clone(), request, cut_off);
                match serving.await {
                    Ok(response) if is_long => as_last(response),
                    Ok(response) => response,
                    Err(refusal) => as_last(refusal.into_response()),
                }
            }
        };
        end_if_outdated(origin, response)
    }
}

fn end_if_outdated(origin: &Origin, response: Response) -> Response {
    match origin {
        Origin::Tls(session) if session.is_outdated() => end_unless_upgrade(response),
        _ => response,
    }
}

fn end_unless_upgrade(response: Response) -> Response {
    match response.status() {
        StatusCode::SWITCHING_PROTOCOLS => response,
        _ => as_last(response),
    }
}

fn http1_builder(max_head_len: usize) -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_headers(MAX_HEADERS)
        .max_buf_size(max_head_len)
        .preserve_header_case(true);
    builder
}

/// Ends once a connection rests on a secret that is being replaced.
async fn outdated(origin: &Origin) {
    let Origin::Tls(session) = origin else {
        return std::future::pending().await;
    };
    while !session.is_outdated() {
        #[expect(clippy::disallowed_methods, reason = "periodic work")]
        tokio::time::sleep(OUTDATED).await;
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
