//! The loop that accepts connections on the node's port.

use std::future::Future;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::DefaultBodyLimit;
use axum::http::HeaderMap;
use axum::response::Response;
use hyper::body::Incoming;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::OwnNames;
use super::connection::{Connections, Guards};
use super::error::NodeError;
use super::routes::Table;
use super::stream::Streams;
use litefs_net::memory_budget::MemoryBudget;
use litefs_net::{Clients, Lobby, LocalClients};
use litefs_security::Security;

/// Connections at a time; more wait in the kernel's backlog.
const MAX_CONNECTIONS: usize = 4096;
/// So many of them may be without a certificate or a token yet, on a node that has a secret.
const MAX_UNPROVED: usize = 3072;
/// Connections by which requests of clients are forwarded, beside those: however many these are,
/// nodes reach each other.
const MAX_FORWARDING: usize = 4096;
/// What a shutdown gives requests under way.
pub const DRAIN: Duration = Duration::from_secs(5);

/// Takes requests of other nodes' clients, before any route is looked at: their paths are a
/// program's.
pub trait Forwarded: Send + Sync + 'static {
    /// Whether a request with these headers is one.
    fn takes(&self, headers: &HeaderMap) -> bool;
    /// Returns the runtime in which idle requests go on, unless that is the current one.
    fn runtime(&self) -> Option<tokio::runtime::Handle> {
        None
    }
    /// Answers it.
    fn handle(
        &self,
        request: hyper::Request<Incoming>,
    ) -> Pin<Box<dyn Future<Output = Response> + Send>>;
}

/// The port of a node.
pub struct Server {
    pub streams: Streams,
    /// Gets the requests that other nodes forward for their clients.
    pub forwarded: Option<Arc<dyn Forwarded>>,
    /// The certificates and tokens that the port trusts.
    pub security: Arc<Security>,
    /// The node's Unix socket.
    pub local: LocalClients,
    /// The host names by which clients may call the node.
    pub names: OwnNames,
    /// The memory of the node's clients.
    pub budget: Arc<MemoryBudget>,
    /// How long connections outlast the listener, and the last forwarded request.
    pub linger: Duration,
    /// Once this is cancelled, each forwarded request ends its connection. No later one then meets
    /// the end of the node there.
    pub retiring: CancellationToken,
    /// The server cancels this when it closes.
    pub closing: CancellationToken,
}

impl Server {
    /// Serves connections until `shutdown`, then ends streams and subscriptions, and gives requests
    /// a moment.
    pub async fn serve(
        &self,
        listener: TcpListener,
        table: Table,
        shutdown: impl Future<Output = ()>,
    ) {
        let Table { routes, router } = table;
        let mut shutdown = pin!(shutdown);
        let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        let mut clients = Clients::new(listener, slots);
        let shared = Arc::new(Connections {
            lobby: Lobby::new(MAX_UNPROVED),
            guards: Guards::new(self.budget.clone()),
            names: self.names.clone(),
            routes,
            // `limits` has bounded the bodies.
            router: router.layer(DefaultBodyLimit::disable()),
            forwarded: self.forwarded.clone(),
            forwarding: Arc::new(Semaphore::new(MAX_FORWARDING)),
            security: self.security.clone(),
            retiring: self.retiring.clone(),
            retired: <_>::default(),
            closing: self.closing.clone(),
        });
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                () = &mut shutdown => break,
                (slot, tcp, from) = clients.next() => {
                    connections.spawn(shared.clone().serve_tcp(slot, tcp, from));
                }
                (slot, unix) = self.local.next() => {
                    connections.spawn(shared.clone().serve_local(slot, unix));
                }
            }
            while connections.try_join_next().is_some() {}
        }
        drop(clients);
        if !self.linger.is_zero() {
            self.retiring.cancel();
            // A node repeats a refused request, and so uses up its connections one by one.
            let next = || tokio::time::timeout(self.linger, shared.retired.notified());
            let _ = tokio::time::timeout(DRAIN, async { while next().await.is_ok() {} }).await;
        }
        self.closing.cancel();
        self.streams.close();
        let drained = async { while connections.join_next().await.is_some() {} };
        if tokio::time::timeout(DRAIN, drained).await.is_err() {
            tracing::warn!("requests still under way at shutdown are cut off");
        }
    }
}

/// Does the work of a request on a thread that may block.
pub async fn blocking<T: Send + 'static>(
    f: impl FnOnce() -> Result<T, NodeError> + Send + 'static,
) -> Result<T, NodeError> {
    let done = tokio::task::spawn_blocking(f).await;
    done.map_err(|e| NodeError::io("handle a request", io::Error::other(e)))?
}
