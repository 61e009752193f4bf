//! The loop that accepts connections on the node's port, and the routes that also exist in LiteFS
//! 0.5.

use std::collections::HashMap;
use std::future::Future;
use std::io::{self, Read};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::body::{Body, BodyDataStream, Bytes};
use axum::extract::{DefaultBodyLimit, Query, Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, Uri, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use futures_util::future::OptionFuture;
use futures_util::{StreamExt, stream};
use hyper::body::Incoming;
use litefs_ltx::Pos;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, broadcast, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::OwnNames;
use super::client::RELAYED;
use super::cluster::relay_with;
use super::connection::{Connections, Guards};
use super::error::NodeError;
use super::error::required;
use super::events::{self, Event};
use super::info::NodeInfo;
use super::metrics::{LISTED_COUNT, MetricKind, MetricsText};
use super::replica_metrics;
use super::routes::{Content, Kind, Need, Route, Table};
use super::status::Protection;
use super::stream::{TAKEOVER, accept};
use litefs_base::DbName;
use litefs_net::memory_budget::MemoryBudget;
use litefs_net::{Clients, Dialer, Lobby, LocalClients};
use litefs_stream::message::PROTOCOL;
use litefs_stream::send::Sender;

/// Connections at a time; more wait in the kernel's backlog.
const MAX_CONNECTIONS: usize = 4096;
/// So many of them may be without a certificate or a token yet, on a node that has a secret.
const MAX_UNPROVED: usize = 3072;
/// Connections by which requests of clients are forwarded, beside those: however many these are,
/// nodes reach each other.
const MAX_FORWARDING: usize = 4096;
/// What a shutdown gives requests under way.
const DRAIN: Duration = Duration::from_secs(5);
/// How much more of a refused body is read, for clients that only look at the answer once they have
/// sent it.
const MAX_DRAINED_LEN: usize = 1 << 20;
const CHUNK_LEN: usize = 128 << 10;
/// Chunks between a socket and the thread that reads or writes a database.
const CHUNKS: usize = 4;

/// The media type of a database file.
pub(super) const SQLITE: &str = "application/vnd.sqlite3";
const JSON_LINES: &str = "application/x-ndjson";
const PROMETHEUS: &str = "text/plain; version=0.0.4";

/// The header of an export that has the permission bits of its database, in octal.
pub const MODE: &str = "litefs-mode";

/// Bytes of a database on their way out.
pub struct Export {
    /// How many, if known.
    pub len: Option<u64>,
    /// The permission bits of the database, if they are known.
    pub mode: Option<u32>,
    /// Where they come from; read on a blocking thread.
    pub bytes: Box<dyn Read + Send>,
}

/// What the routes need of the node. Calls may block unless said otherwise.
pub trait NodeApi: Send + Sync + 'static {
    /// Says who this node is. Does not block.
    fn info(&self) -> NodeInfo;
    /// Identity of this node, for the `Litefs-Id` header. Does not block.
    fn node_id(&self) -> u64;
    /// Host name of the primary, this node's own if it is. Does not block.
    fn primary_hostname(&self) -> Option<String>;
    /// Address of the primary's API, if that is another node and known. Does not block.
    fn primary_url(&self) -> Option<String>;
    /// All databases and where they are.
    fn databases(&self) -> Vec<(DbName, Pos)>;
    /// Returns the `count` databases with the newest commits.
    fn written_last(&self, count: usize) -> Vec<DbName>;
    /// Opens a consistent copy of a database.
    ///
    /// # Errors
    /// `NotFound`, `Io`.
    fn export(&self, db: &DbName) -> Result<Export, NodeError>;
    /// Replaces a database, as one transaction, by the bytes of a SQLite file.
    ///
    /// # Errors
    /// `NotPrimary`, `BadDatabase`, `Io`; the database is as it was then.
    fn import(&self, db: &DbName, bytes: &mut dyn Read) -> Result<Pos, NodeError>;

    /// Imports a state from another cluster's backup. Also returns the TXID that undoes this, if
    /// the cluster's own backup has it.
    ///
    /// # Errors
    /// As [`import`](NodeApi::import).
    fn import_restored(
        &self,
        db: &DbName,
        bytes: &mut dyn Read,
        private: Option<litefs_backup::Private>,
    ) -> Result<(Pos, Option<litefs_ltx::Txid>), NodeError>;
    /// Subscribes to what happens. Does not block.
    fn events(&self) -> broadcast::Receiver<Event>;
    /// Adds the node's own metrics to those of the router (`litefs_is_primary`, `litefs_db_count`,
    /// `litefs_db_txid`, `litefs_subscriber_count` and what replicas acknowledged).
    fn metrics(&self, text: &mut MetricsText);
}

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

/// Shared by the handlers.
#[derive(Clone)]
pub struct Server {
    node: Arc<dyn NodeApi>,
    sender: Arc<Sender>,
    /// Serves the winner of an election with what it lacks.
    lender: Option<Arc<Sender>>,
    forwarded: Option<Arc<dyn Forwarded>>,
    dialer: Dialer,
    local: Option<LocalClients>,
    names: OwnNames,
    budget: Arc<MemoryBudget>,
    pub(super) closing: CancellationToken,
}

impl Server {
    /// Makes the server of a node; nothing is bound yet.
    #[must_use]
    pub fn new(node: Arc<dyn NodeApi>, sender: Arc<Sender>, lender: Option<Arc<Sender>>) -> Server {
        Server {
            node,
            sender,
            lender,
            forwarded: None,
            dialer: Dialer::Plain,
            local: None,
            names: OwnNames::default(),
            budget: Arc::default(),
            closing: CancellationToken::new(),
        }
    }

    /// Hands forwarded requests to whom they are for.
    #[must_use]
    pub fn with_forwarded(mut self, forwarded: Arc<dyn Forwarded>) -> Server {
        self.forwarded = Some(forwarded);
        self
    }

    /// Sets the node's dialer and its Unix socket. A node that has a secret guards its port.
    #[must_use]
    pub fn with_net(self, dialer: Dialer, local: Option<LocalClients>) -> Server {
        Server {
            dialer,
            local,
            ..self
        }
    }

    /// Sets the host names by which clients may call the node.
    #[must_use]
    pub fn with_names(self, names: OwnNames) -> Server {
        Server { names, ..self }
    }

    /// Sets the memory of the node's clients.
    #[must_use]
    pub fn with_budget(self, budget: Arc<MemoryBudget>) -> Server {
        Server { budget, ..self }
    }

    /// Returns whether callers need credentials.
    #[must_use]
    pub fn is_guarded(&self) -> bool {
        Protection::of(&self.dialer) == Protection::Tls
    }

    /// Serves connections until `shutdown`, then ends streams and subscriptions, and gives requests
    /// a moment.
    pub async fn serve(
        &self,
        listener: TcpListener,
        table: Table,
        shutdown: impl Future<Output = ()>,
    ) {
        let Table { routes, router } = table;
        let server = self.clone();
        let router = router.fallback(async move |method: Method, uri: Uri| {
            let error = NodeError::NoEndpoint(format!("{method} {}", uri.path()));
            with_identity(&server, error.into_response())
        });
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
            security: self.dialer.security().cloned(),
            closing: self.closing.clone(),
        });
        let mut connections = JoinSet::new();
        loop {
            let local = OptionFuture::from(self.local.as_ref().map(LocalClients::next));
            tokio::select! {
                () = &mut shutdown => break,
                (slot, tcp, from) = clients.next() => {
                    connections.spawn(shared.clone().serve_tcp(slot, tcp, from));
                }
                Some((slot, unix)) = local => {
                    connections.spawn(shared.clone().serve_local(slot, unix));
                }
            }
            while connections.try_join_next().is_some() {}
        }
        drop(clients);
        self.closing.cancel();
        self.sender.close();
        if let Some(lender) = &self.lender {
            lender.close();
        }
        let drained = async { while connections.join_next().await.is_some() {} };
        if tokio::time::timeout(DRAIN, drained).await.is_err() {
            tracing::warn!("requests still under way at shutdown are cut off");
        }
    }
}

/// Declares the routes.
pub fn routes(server: Option<Server>) -> Table {
    let routes = [
        Route::get("/info", Need::Observer, Kind::Query)
            .does("shows this node's role, its primary, and whether it is ready")
            .to(info),
        Route::get("/events", Need::Observer, Kind::Subscription)
            .does("streams events")
            .see("reference/http-api.md#events")
            .returns(Content::Media(JSON_LINES))
            .to(events_route),
        Route::get("/metrics", Need::Observer, Kind::Report)
            .does("shows metrics")
            .see("reference/metrics.md")
            .optional("databases", "`all` or `recent`")
            .returns(Content::Media(PROMETHEUS))
            .to(metrics),
        Route::get("/debug/vars", Need::Observer, Kind::Report)
            .does("shows positions, here and on replicas")
            .to(debug_vars),
        Route::get("/export", Need::READ, Kind::Copy)
            .does("sends a consistent copy of a database")
            .required("name", "the database")
            .returns(Content::Database)
            .to(export),
        Route::post("/import", Need::WRITE, Kind::Copy)
            .does("replaces a database with the body")
            .required("name", "the database")
            .optional(
                "restore",
                "the database's permissions, as `public` or `MODE:UID:GID`. Only \
                 `litefs restore` sets this",
            )
            .takes(Content::Database)
            .relayed()
            .to(import),
        Route::post("/stream", Need::Node, Kind::Stream)
            .does("begins replication")
            .see("internals/formats/stream.md")
            .returns(Content::Upgrade(PROTOCOL))
            .to(stream_route),
    ];
    Table::new(server.clone(), routes).behind(identify, server)
}

async fn identify(State(server): State<Server>, request: Request, next: Next) -> Response {
    with_identity(&server, next.run(request).await)
}

fn with_identity(server: &Server, mut response: Response) -> Response {
    let headers = response.headers_mut();
    let id = format!("{:016X}", server.node.node_id());
    if let Ok(id) = HeaderValue::try_from(id) {
        headers.insert("litefs-id", id);
    }
    let cluster_id = server.node.info().cluster_id;
    if let Some(Ok(id)) = cluster_id.map(HeaderValue::try_from) {
        headers.insert("litefs-cluster-id", id);
    }
    response
}

async fn stream_route(
    State(server): State<Server>,
    request: Request,
) -> Result<Response, NodeError> {
    let primary = server.node.primary_hostname();
    match &server.lender {
        Some(lender) if request.headers().contains_key(TAKEOVER) => {
            accept(lender, primary, request)
        }
        _ => accept(&server.sender, primary, request),
    }
}

async fn info(State(server): State<Server>) -> Json<NodeInfo> {
    Json(server.node.info())
}

#[derive(Deserialize)]
struct DbQuery {
    name: Option<String>,
    restore: Option<String>,
}

impl DbQuery {
    fn db(self) -> Result<DbName, NodeError> {
        Ok(required(self.name, "name")?.parse()?)
    }
}

async fn export(
    State(server): State<Server>,
    Query(query): Query<DbQuery>,
) -> Result<Response, NodeError> {
    let db = query.db()?;
    let node = Arc::clone(&server.node);
    let export = blocking(move || node.export(&db)).await?;
    Ok(stream_out(export, SQLITE))
}

/// Sends bytes as they are read.
pub(super) fn stream_out(export: Export, kind: &'static str) -> Response {
    let (len, mode) = (export.len, export.mode);
    let (chunks_in, mut chunks) = mpsc::channel(CHUNKS);
    tokio::task::spawn_blocking(move || read_chunks(export.bytes, &chunks_in));
    let body = stream::poll_fn(move |cx| chunks.poll_recv(cx));
    let mut response = Body::from_stream(body).into_response();
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    if let Some(len) = len {
        headers.insert(header::CONTENT_LENGTH, len.into());
    }
    if let Some(mode) = mode.and_then(|mode| HeaderValue::try_from(format!("{mode:o}")).ok()) {
        headers.insert(MODE, mode);
    }
    response
}

/// Reads until the end, an error (which breaks the response off), or the client is gone.
fn read_chunks(mut from: Box<dyn Read + Send>, to: &mpsc::Sender<io::Result<Bytes>>) {
    loop {
        let mut chunk = vec![0; CHUNK_LEN];
        let sent = match from.read(&mut chunk) {
            Ok(0) => return,
            Ok(n) => {
                chunk.truncate(n);
                to.blocking_send(Ok(chunk.into()))
            }
            Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
            Err(e) => {
                tracing::warn!(error = %e, "export broken off");
                let _ = to.blocking_send(Err(e));
                return;
            }
        };
        if sent.is_err() {
            return;
        }
    }
}

async fn import(
    State(server): State<Server>,
    Query(query): Query<DbQuery>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, NodeError> {
    let path = uri.path_and_query().map_or("/import", |path| path.as_str());
    match server.node.primary_url() {
        Some(url) if !headers.contains_key(RELAYED) => {
            relay_with(&server.dialer, &url, path, body).await
        }
        _ => import_here(&server, query, &headers, body).await,
    }
}

async fn import_here(
    server: &Server,
    query: DbQuery,
    headers: &HeaderMap,
    body: Body,
) -> Result<Response, NodeError> {
    let mut body = body.into_data_stream();
    // A client that expects `100 Continue` sends nothing before the first look at its body.
    let mut is_sending = !headers.contains_key(header::EXPECT);
    let imported = import_from(server, query, &mut body, &mut is_sending).await;
    if imported.is_err() && is_sending {
        // A client that is still sending would see a closed connection instead of the reason.
        let rest = async {
            let mut left = MAX_DRAINED_LEN;
            while let (Some(Ok(chunk)), true) = (body.next().await, left > 0) {
                left = left.saturating_sub(chunk.len());
            }
        };
        // Slower than this, it does not get the reason.
        let _ = tokio::time::timeout(DRAIN, rest).await;
    }
    Ok(Json(imported?).into_response())
}

async fn import_from(
    server: &Server,
    query: DbQuery,
    body: &mut BodyDataStream,
    is_sending: &mut bool,
) -> Result<Value, NodeError> {
    let restore = query.restore.as_deref().map(super::backup::parse_privacy);
    let (restore, db) = (restore.transpose()?, query.db()?);
    let (chunks_in, chunks) = mpsc::channel(CHUNKS);
    // The first look at the body asks the client for it, so it waits until it is wanted.
    let (wanted, is_wanted) = oneshot::channel();
    let node = Arc::clone(&server.node);
    let importing = blocking(move || {
        let mut bytes = ChunkReader {
            chunks,
            chunk: Bytes::new(),
            is_complete: false,
            wanted: Some(wanted),
        };
        let Some(private) = restore else {
            return node.import(&db, &mut bytes).map(|pos| pos_json(&pos));
        };
        let (pos, undo) = node.import_restored(&db, &mut bytes, private)?;
        let mut json = pos_json(&pos);
        json["undoTxid"] = json!(undo.map(|txid| txid.to_string()));
        Ok(json)
    });
    let feeding = async move {
        if is_wanted.await.is_err() {
            return;
        }
        *is_sending = true;
        let mut body = pin!(body.take_until(chunks_in.closed()));
        while let Some(chunk) = body.next().await {
            let chunk = chunk.map(Some).map_err(io::Error::other);
            if chunks_in.send(chunk).await.is_err() {
                return;
            }
        }
        let _ = chunks_in.send(Ok(None)).await;
    };
    let (result, ()) = tokio::join!(importing, feeding);
    result
}

/// Reads a request body on a blocking thread. A body that breaks off is an error, never a short
/// file.
struct ChunkReader {
    chunks: mpsc::Receiver<io::Result<Option<Bytes>>>,
    chunk: Bytes,
    is_complete: bool,
    wanted: Option<oneshot::Sender<()>>,
}

impl Read for ChunkReader {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if let Some(wanted) = self.wanted.take() {
            // A request that is gone shows below.
            let _ = wanted.send(());
        }
        while self.chunk.is_empty() && !self.is_complete {
            match self.chunks.blocking_recv() {
                Some(Ok(Some(chunk))) => self.chunk = chunk,
                Some(Ok(None)) => self.is_complete = true,
                Some(Err(e)) => return Err(e),
                None => return Err(io::ErrorKind::UnexpectedEof.into()),
            }
        }
        let n = buf.len().min(self.chunk.len());
        buf[..n].copy_from_slice(&self.chunk.split_to(n));
        Ok(n)
    }
}

async fn events_route(State(server): State<Server>) -> Response {
    // Subscribe first, so that no change falls between the first line and the second.
    let events = server.node.events();
    let is_primary = server.node.info().is_primary;
    let hostname = server.node.primary_hostname();
    let init = events::init(is_primary, hostname.as_deref());
    let body = events::body(&init, events, server.closing.clone());
    let kind = HeaderValue::from_static(JSON_LINES);
    ([(header::CONTENT_TYPE, kind)], body).into_response()
}

#[derive(Deserialize)]
struct MetricsQuery {
    databases: Option<String>,
}

async fn metrics(
    State(server): State<Server>,
    Query(query): Query<MetricsQuery>,
    headers: HeaderMap,
) -> Result<Response, NodeError> {
    let lists_all = match query.databases.as_deref() {
        Some("all") => true,
        Some("recent") => false,
        None => is_collector(&headers),
        Some(other) => {
            return Err(NodeError::BadValue {
                what: format!("databases={other} is not known"),
                remedy: "write databases=all or databases=recent".to_owned(),
            });
        }
    };
    let text = blocking(move || Ok(metrics_text(&server, lists_all))).await?;
    let kind = HeaderValue::from_static(PROMETHEUS);
    let headers = [
        (header::CONTENT_TYPE, kind),
        (header::VARY, HeaderValue::from_static("accept")),
    ];
    Ok((headers, text).into_response())
}

/// Returns whether a request names a format of metrics, as collectors do. Dashboards rely on
/// series that never vanish.
fn is_collector(headers: &HeaderMap) -> bool {
    let values = headers.get_all(header::ACCEPT).into_iter();
    values.filter_map(|value| value.to_str().ok()).any(|value| {
        (["text/plain", "openmetrics", "protobuf"].iter()).any(|format| value.contains(format))
    })
}

fn metrics_text(server: &Server, lists_all: bool) -> String {
    let databases = server.node.databases();
    let mut text = match lists_all || databases.len() <= LISTED_COUNT {
        true => MetricsText::default(),
        false => MetricsText::short(server.node.written_last(LISTED_COUNT)),
    };
    let replicas = server.sender.replicas();
    let gauge = MetricKind::Gauge;
    let is_primary = server.node.info().is_primary;
    let help = "1 on the primary.";
    text.single("litefs_is_primary", gauge, help, f64::from(is_primary));
    let help = "Databases on this node.";
    text.single("litefs_db_count", gauge, help, databases.len() as f64);
    let connected = replicas.connected_count() as f64;
    let help = "Replicas that follow this node.";
    text.single("litefs_subscriber_count", gauge, help, connected);
    text.family("litefs_db_txid", gauge, "Last transaction of a database.");
    for (db, pos) in &databases {
        if text.admit(db, false) {
            text.sample("litefs_db_txid", &[("db", db.as_str())], pos.txid.0 as f64);
        }
    }
    let listed = replicas.list();
    let ours: HashMap<&DbName, u64> = databases.iter().map(|(db, pos)| (db, pos.txid.0)).collect();
    let reported = replica_metrics::reported(&listed, is_primary, Instant::now());
    replica_metrics::add(&reported, &ours, &mut text);
    server.node.metrics(&mut text);
    text.into_text()
}

async fn debug_vars(State(server): State<Server>) -> Result<Json<Value>, NodeError> {
    blocking(move || Ok(Json(vars(&server)))).await
}

fn vars(server: &Server) -> Value {
    let databases: serde_json::Map<String, Value> = server
        .node
        .databases()
        .iter()
        .map(|(db, pos)| (db.to_string(), pos_json(pos)))
        .collect();
    let now = Instant::now();
    let replicas: Vec<Value> = server
        .sender
        .replicas()
        .list()
        .iter()
        .map(|r| {
            let dbs: serde_json::Map<String, Value> = r
                .dbs
                .iter()
                .map(|(db, state)| {
                    let value = json!({
                        "applied": pos_json(&state.acked.pos),
                        "durable": pos_json(&state.acked.durable),
                        "stalled": state.stalled,
                    });
                    (db.to_string(), value)
                })
                .collect();
            json!({
                "id": format!("{:016X}", r.node_id),
                "hostname": r.hostname,
                "isConnected": r.is_connected,
                "heardSecondsAgo": now.saturating_duration_since(r.heard_at).as_secs_f64(),
                "dbs": dbs,
            })
        })
        .collect();
    json!({ "dbs": databases, "replicas": replicas })
}

fn pos_json(pos: &Pos) -> Value {
    json!({
        "txid": pos.txid.to_string(),
        "checksum": pos.post_apply_checksum.to_string(),
    })
}

pub(super) async fn blocking<T: Send + 'static>(
    f: impl FnOnce() -> Result<T, NodeError> + Send + 'static,
) -> Result<T, NodeError> {
    let done = tokio::task::spawn_blocking(f).await;
    done.map_err(|e| NodeError::io("handle a request", io::Error::other(e)))?
}
