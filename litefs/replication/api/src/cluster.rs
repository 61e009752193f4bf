//! The routes for elections, members and the settings of a cluster.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::{Query, Request, State};
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use hyper_util::rt::TokioIo;
use litefs_consensus::Durability;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt as _;

use super::client::{Client, ClientError, RELAYED};
use super::error::NodeError;
use super::error::required;
use super::routes::{Content, Kind, Need, Route, Table};
use litefs_base::illness::Illness;
use litefs_base::timeouts::HANDOFF_RESPONSE;
use litefs_config::{DURABILITY_REMEDY, NodeUrl, parse_durability};
use litefs_net::Dialer;
use litefs_protocol::witness::Witnessed;

/// A node as others see it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Peer {
    /// Its identity, 16 hex digits.
    pub id: String,
    /// Its host name.
    pub hostname: String,
    /// Where its API is reached.
    pub url: String,
    /// Where it is; may be empty.
    #[serde(default)]
    pub region: String,
    /// Candidates with a higher one are preferred.
    #[serde(default)]
    pub priority: u32,
}

/// Answer of `GET /v1/cluster`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Overview {
    /// Identity of the cluster, if this node has joined one.
    #[serde(rename = "clusterID")]
    pub cluster_id: Option<String>,
    /// This node.
    pub node: Peer,
    /// Whether it may be elected.
    pub candidate: bool,
    /// Whether it votes without storing databases.
    #[serde(default)]
    pub is_witness: bool,
    /// Whether it is a member of the cluster that elects.
    pub is_member: bool,
    /// Newest epoch it knows of.
    pub epoch: u64,
    /// Newest epoch of which it has all that the primary began with.
    pub accepted_epoch: u64,
    /// The primary, if it knows one that takes writes or is about to.
    pub primary: Option<Peer>,
    /// Whether this node takes writes.
    pub is_primary: bool,
    /// Members that vote.
    pub voters: Vec<Peer>,
    /// Members that stand by, or do not vote yet.
    pub learners: Vec<Peer>,
    /// Whether voters are being changed: until that is done, it takes a majority of the old ones
    /// too.
    #[serde(default)]
    pub is_changing: bool,
    /// How many databases it has.
    pub database_count: u64,
    /// Databases whose commits should wait and do not here, until the programs that have them open
    /// open them again.
    #[serde(default)]
    pub unheld: Vec<String>,
    /// The nodes that its `lease.peers` names, while it is no member. Nothing from versions that do
    /// not tell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peers: Option<Vec<NamedPeer>>,
    /// Whether it keeps the primary's role until a command has ended: a setup command of its
    /// `exec`, or `litefs run -promote`.
    #[serde(default)]
    pub is_in_setup: bool,
    /// Why it is ill, if it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub illness: Option<Illness>,
    /// Whether it drains before a stop.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_draining: bool,
    /// The databases that it has from LiteFS 0.5, until it has met its first primary.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub adopted: Vec<super::status::DbPosition>,
    /// The sum of the TXIDs of its databases. Release 0d54981 does not tell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub txid_sum: Option<u64>,
    /// Its process. Release 0d54981 does not tell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub process: Option<Process>,
    /// The ids of the nodes that have followed this node, and have lately asked it to join.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub newcomers: Vec<String>,
    /// Whether the former member that the request names may join again without an operator.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_return: bool,
    /// Whether its version knows `durability: gated`.
    #[serde(default)]
    pub knows_gated: bool,
    /// Its section `files`, if it has one and its version knows it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<String>,
    /// How well its program would serve if it had the primary's role.
    #[serde(default)]
    pub fitness: crate::deploys::Fitness,
    /// Whether the cluster replicates files, and this node lacks the section.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_files: bool,
    /// Its volume, if it has the section and its version tells.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub room: Option<litefs_base::room::Room>,
}

impl Overview {
    /// Returns whether the node would keep the primary's role, as far as that is its choice.
    #[must_use]
    pub fn is_willing(&self) -> bool {
        let is_leaving = self.process.as_ref().is_some_and(|it| it.is_leaving);
        self.candidate && !self.is_draining && !is_leaving && !self.lacks_files
    }

    /// Returns the newest epoch that the node knows of, by Raft or by its databases.
    #[must_use]
    pub fn newest_epoch(&self) -> u64 {
        let seen = self.process.as_ref().map(|process| process.seen_epoch);
        self.epoch.max(seen.unwrap_or(self.accepted_epoch))
    }

    /// Returns how far its databases have come. Higher is newer.
    #[must_use]
    pub fn progress(&self) -> Option<(u64, u64)> {
        Some((self.accepted_epoch, self.txid_sum?))
    }
}

/// The process of a node, from its start to its end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Process {
    /// A random number of each start, 16 hex digits.
    pub instance: String,
    /// How long it has run, in milliseconds.
    pub uptime_ms: u64,
    /// Whether it takes part in its cluster. A node at a new address must first show that it is no
    /// copy.
    pub is_settled: bool,
    /// Whether it has had everything that its primary had, once.
    pub is_ready: bool,
    /// Whether it is stopping.
    pub is_leaving: bool,
    /// The newest epoch that its databases have seen.
    pub seen_epoch: u64,
    /// The term and the index of the last entry in its Raft log.
    pub log_end: Option<(u64, u64)>,
    /// Version 0.4.0 does not tell.
    #[serde(default)]
    pub deployment: crate::layout::Deployment,
}

/// A node that another one names in its `lease.peers`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedPeer {
    /// Where it is reached.
    pub url: String,
    /// Its identity, 16 hex digits, once it has answered.
    pub id: Option<String>,
}

/// Body of `POST /v1/cluster/fence`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FenceRequest {
    /// Identity of the cluster.
    #[serde(rename = "clusterID")]
    pub cluster_id: String,
    /// The epoch that begins.
    pub epoch: u64,
    /// Whose it is, 16 hex digits.
    pub node: String,
}

/// What a node has: answer of `POST /v1/cluster/fence`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FenceReply {
    /// Which node, 16 hex digits.
    pub node: String,
    /// Newest epoch of which it has all that the primary began with.
    pub accepted_epoch: u64,
    /// Its databases.
    pub databases: Vec<FencedDb>,
    /// There are others that it cannot read.
    #[serde(default)]
    pub is_damaged: bool,
    /// The note of a witness. Other nodes have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub witnessed: Option<Witnessed>,
}

/// Where a database is on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FencedDb {
    /// Its name.
    pub name: String,
    /// TXID and checksum, as in the `-pos` file.
    pub pos: String,
    /// Epoch of its last transaction.
    pub epoch: u64,
    /// The epoch in which that transaction was committed, if the node knows. `epoch` may be later.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub made_in: Option<u64>,
    /// The transactions after this TXID are a borrower's, and no primary has accepted them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disowned_after: Option<u64>,
    /// The transactions after this TXID are of an epoch that the node has not accepted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unaccepted_after: Option<u64>,
    /// When that transaction was committed, if the node knows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub committed_ms: Option<i64>,
}

/// Body of `POST /v1/cluster/join`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct JoinRequest {
    /// Identity of the cluster, if the node has joined one before.
    #[serde(rename = "clusterID")]
    pub cluster_id: Option<String>,
    /// The node.
    pub node: Peer,
}

/// Answer of `POST /v1/cluster/join`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct JoinReply {
    /// Identity of the cluster.
    #[serde(rename = "clusterID")]
    pub cluster_id: String,
}

/// Body of `POST /v1/cluster/invite`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Invitation {
    /// Identity of the cluster.
    #[serde(rename = "clusterID")]
    pub cluster_id: String,
    /// Where its primary is.
    pub url: String,
}

/// Answer of `POST /v1/cluster/add`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Added {
    /// The node.
    pub node: Peer,
    /// Whether it will vote once it has caught up. Otherwise it only follows.
    pub is_candidate: bool,
}

/// An answer that takes a while.
pub type Answering<'a, T> = Pin<Box<dyn Future<Output = Result<T, NodeError>> + Send + 'a>>;

/// What the routes need of a node that takes part in elections.
pub trait ClusterApi: Send + Sync + 'static {
    /// Says what this node knows.
    fn overview(&self) -> Overview;
    /// Says whether a former member may join again without an operator.
    fn may_return(&self, node: u64) -> bool;
    /// Takes the votes of members that stop or are no candidates, where others remain.
    fn leave(&self, request: FenceRequest) -> Answering<'_, ()>;
    /// Makes the nodes that answer the voters. Those with these ids must be among them.
    fn recover(&self, survivors: Vec<String>, is_forced: bool) -> Answering<'_, ()>;
    /// Answers a message of Raft's.
    fn raft(&self, request: Bytes) -> Answering<'_, Bytes>;
    /// Ends older epochs here, and says what this node has.
    fn fence(&self, request: FenceRequest) -> Answering<'_, FenceReply>;
    /// Takes a node in, or learns its new address.
    fn join(&self, request: JoinRequest) -> Answering<'_, JoinReply>;
    /// Tells the node at an address to join.
    fn add(&self, url: String) -> Answering<'_, Added>;
    /// Joins the cluster that asks for it.
    fn invite(&self, invitation: Invitation) -> Result<(), NodeError>;
    /// Where the primary is, if it is known and not this node.
    fn primary_elsewhere(&self) -> Option<String>;
    /// Takes a node out.
    fn remove(&self, node: u64) -> Answering<'_, ()>;
    /// Hears that a primary takes writes now.
    fn opened(&self, request: FenceRequest);
    /// Hears that a node has all that an epoch began with.
    fn accepted(&self, request: FenceRequest);
    /// Sets when commits return, of one database or of all that have no setting of their own.
    fn set_durability(
        &self,
        db: Option<String>,
        value: Option<Durability>,
    ) -> Answering<'_, Vec<String>>;
    /// Sets the region whose voters are to have the primary's role; empty: none.
    fn set_preferred_region(&self, region: String) -> Answering<'_, ()>;
    /// Gives the primary's role to a node, or to the one that suits best.
    fn handoff(&self, to: Option<u64>) -> Answering<'_, Peer>;
    /// Takes the primary's role.
    fn promote(&self) -> Answering<'_, Peer>;
    /// Keeps the primary's role on this node, once it has it, until the result is dropped.
    fn hold(&self) -> Answering<'_, Box<dyn Send>>;
}

/// The route by which a command keeps the primary's role on its node.
pub const HOLD_PATH: &str = "/v1/cluster/hold";
/// The protocol of that connection, on which nothing is sent.
pub const HOLD_PROTOCOL: &str = "litefs-hold/1";
/// Why a handoff is refused meanwhile.
pub const HELD: &str = "the primary runs a command that needs its role";
/// The refusal of a node that has just handed its role on, or is still taking it over.
pub const MOVED: &str = "this node is not the primary";

type Node = Arc<dyn ClusterApi>;

/// How a node takes part in its cluster.
#[derive(Clone)]
pub enum Member {
    /// The cluster elects its primary. This node uses the `Dialer` to relay requests to the
    /// primary.
    Elected(Node, Dialer),
    /// The lease is static, so the node serves only `POST /promote` of this module's routes. The
    /// value describes this node if it is the primary, and is `None` on a replica.
    Static(Option<Peer>),
}

/// Declares the routes.
pub fn routes(member: Option<Member>) -> Table {
    let elected = match member.clone() {
        Some(Member::Elected(node, dialer)) => Some((node, dialer)),
        _ => None,
    };
    let node = elected.as_ref().map(|(node, _)| node.clone());
    let promote = Route::post("/promote", Need::ADMIN, Kind::Change)
        .does("makes this node the primary")
        .to(promote);
    routes_of_each_node(node.clone())
        .merge(Table::new(member, [promote]))
        .merge(routes_of_primary(node).behind(to_primary, elected))
}

fn routes_of_each_node(node: Option<Node>) -> Table {
    let routes = [
        Route::get("/v1/cluster", Need::ObserverOrRemoved, Kind::Query)
            .does("shows the epoch, primary and members that this node knows")
            .optional(
                "node",
                "a removed node's id. The response says whether that node may rejoin",
            )
            .to(overview),
        Route::post("/v1/cluster/recover", Need::ADMIN, Kind::Change)
            .does("recovers the cluster after most voters are lost")
            .required("survivors", "the new voters' ids, separated by commas")
            .optional("force", "`true` counts a node with another secret as lost")
            .of(crate::routes::Form::Flag)
            .to(recover),
        Route::post(HOLD_PATH, Need::ADMIN, Kind::Change)
            .does("keeps this node the primary while the connection is open")
            .returns(Content::Upgrade(HOLD_PROTOCOL))
            .to(hold),
        Route::post("/v1/cluster/fence", Need::Node, Kind::Election)
            .does("makes this node refuse older epochs, and report its positions")
            .takes(Content::Json)
            .to(fence),
        Route::post("/v1/cluster/join", Need::Node, Kind::Election)
            .does("asks to join, or reports a new address")
            .takes(Content::Json)
            .to(join),
        Route::post("/v1/cluster/invite", Need::Node, Kind::Election)
            .does("invites this node into the caller's cluster")
            .takes(Content::Json)
            .to(invite),
        Route::post("/v1/cluster/leave", Need::Node, Kind::Change)
            .does("gives up the caller's vote")
            .takes(Content::Json)
            .to(leave),
        Route::post("/v1/cluster/opened", Need::Node, Kind::Election)
            .does("reports that the new primary takes writes")
            .takes(Content::Json)
            .returns(Content::Empty)
            .to(opened),
        Route::post("/v1/cluster/accepted", Need::Node, Kind::Election)
            .does("reports that the caller has stored all that the epoch began with")
            .takes(Content::Json)
            .returns(Content::Empty)
            .to(accepted),
        Route::post("/v1/raft", Need::NodeOrRemoved, Kind::Election)
            .does("carries a message of Raft")
            .takes(Content::Media("application/octet-stream"))
            .returns(Content::Media("application/octet-stream"))
            .to(raft),
    ];
    Table::new(node, routes)
}

fn routes_of_primary(node: Option<Node>) -> Table {
    let routes = [
        Route::post("/handoff", Need::ADMIN, Kind::Change)
            .does("gives the primary's role to another node")
            .optional("node", "its id; by default the best node")
            .to(handoff),
        Route::post("/v1/cluster/add", Need::ADMIN, Kind::Change)
            .does("adds a node")
            .required("url", "its `lease.advertise-url`")
            .to(add),
        Route::post("/v1/cluster/remove", Need::ADMIN, Kind::Change)
            .does("removes a node")
            .required("node", "its id")
            .to(remove),
        Route::post("/v1/cluster/durability", Need::ADMIN, Kind::Change)
            .does("sets the durability of the cluster")
            .required("value", "`async`, `bounded`, `gated` or `quorum`")
            .optional(
                "db",
                "sets it for this database only. `value` may then be `default`",
            )
            .to(durability),
        Route::post("/v1/cluster/preferred-region", Need::ADMIN, Kind::Change)
            .does("sets the primary's region")
            .required("value", "the region; empty means any")
            .to(preferred_region),
    ];
    let relayed = routes.map(|(route, handler)| (route.relayed(), handler));
    Table::new(node, relayed)
}

#[derive(Deserialize)]
struct NodeQuery {
    #[serde(alias = "nodeID")]
    node: Option<String>,
}

impl NodeQuery {
    fn id(self) -> Result<Option<u64>, NodeError> {
        let text = self.node.filter(|text| !text.is_empty());
        text.map(|text| parse_id(&text)).transpose()
    }
}

/// Reads an identity as `/v1/cluster` shows it.
///
/// # Errors
/// It is not a hexadecimal number.
pub fn parse_id(text: &str) -> Result<u64, NodeError> {
    u64::from_str_radix(text, 16).map_err(|_| NodeError::BadNodeId(text.chars().take(40).collect()))
}

/// Writes an identity.
#[must_use]
pub fn show_id(id: u64) -> String {
    format!("{id:016X}")
}

async fn raft(State(node): State<Node>, body: Bytes) -> Result<Bytes, NodeError> {
    if body.is_empty() {
        return Err(NodeError::BadValue {
            what: "the request has no body".to_owned(),
            remedy: "leave this route to the nodes".to_owned(),
        });
    }
    node.raft(body).await
}

async fn overview(
    State(node): State<Node>,
    Query(query): Query<NodeQuery>,
) -> Result<Json<Overview>, NodeError> {
    Ok(Json(Overview {
        may_return: query.id()?.is_some_and(|id| node.may_return(id)),
        ..node.overview()
    }))
}

async fn leave(
    State(node): State<Node>,
    Json(request): Json<FenceRequest>,
) -> Result<Json<serde_json::Value>, NodeError> {
    node.leave(request).await?;
    Ok(Json(serde_json::json!({})))
}

#[derive(Deserialize)]
struct SurvivorsQuery {
    survivors: Option<String>,
    #[serde(default)]
    force: bool,
}

async fn recover(
    State(node): State<Node>,
    Query(query): Query<SurvivorsQuery>,
) -> Result<Json<serde_json::Value>, NodeError> {
    let list = required(query.survivors, "survivors")?;
    let ids = list.split(',').map(|id| parse_id(id).map(show_id));
    node.recover(ids.collect::<Result<_, _>>()?, query.force)
        .await?;
    Ok(Json(serde_json::json!({})))
}

async fn fence(
    State(node): State<Node>,
    Json(request): Json<FenceRequest>,
) -> Result<Json<FenceReply>, NodeError> {
    node.fence(request).await.map(Json)
}

async fn join(
    State(node): State<Node>,
    Json(request): Json<JoinRequest>,
) -> Result<Json<JoinReply>, NodeError> {
    node.join(request).await.map(Json)
}

/// Relays a POST request to the primary. The request is handled locally if this node is the
/// primary, if no primary is known, or if the request was already relayed once.
async fn to_primary(
    State((node, dialer)): State<(Node, Dialer)>,
    request: Request,
    next: Next,
) -> Response {
    match node.primary_elsewhere() {
        Some(url)
            if request.method() == Method::POST && !request.headers().contains_key(RELAYED) =>
        {
            let path = request.uri().path_and_query().map_or("/", |p| p.as_str());
            relay(&dialer, &url, path)
                .await
                .unwrap_or_else(NodeError::into_response)
        }
        _ => next.run(request).await,
    }
}

async fn relay(dialer: &Dialer, url: &str, path: &str) -> Result<Response, NodeError> {
    let client = client_of(dialer, url)?;
    let Ok(answer) = tokio::time::timeout(HANDOFF_RESPONSE, client.relay(path)).await else {
        return Err(no_answer(
            url,
            &format!("no answer within {HANDOFF_RESPONSE:?}"),
        ));
    };
    match answer {
        Ok(body) => Ok(as_json(StatusCode::OK, body)),
        Err(error) => refused(url, error),
    }
}

/// Passes a request with a body on to the primary, as the body comes in.
pub(super) async fn relay_with(
    dialer: &Dialer,
    url: &str,
    path: &str,
    body: Body,
) -> Result<Response, NodeError> {
    match client_of(dialer, url)?.relay_with(path, body).await {
        Ok(answer) => Ok(answer.map(Body::new)),
        Err(error) => refused(url, error),
    }
}

fn client_of(dialer: &Dialer, url: &str) -> Result<Client, NodeError> {
    let node = url.parse::<NodeUrl>();
    node.map(|node| Client::with_dialer(node, dialer))
        .map_err(|e| no_answer(url, &e.to_string()))
}

fn no_answer(url: &str, why: &str) -> NodeError {
    NodeError::NotReady(format!("the primary at {url}: {why}"))
}

/// What the primary refused is refused in its words.
fn refused(url: &str, error: ClientError) -> Result<Response, NodeError> {
    match error {
        ClientError::Status { status, body, .. } => Ok(as_json(status, body.into())),
        error => Err(no_answer(url, &litefs_base::chain(&error))),
    }
}

fn as_json(status: StatusCode, body: Bytes) -> Response {
    let kind = HeaderValue::from_static("application/json");
    (status, [(header::CONTENT_TYPE, kind)], body).into_response()
}

#[derive(Deserialize)]
struct UrlQuery {
    url: Option<String>,
}

async fn add(
    State(node): State<Node>,
    Query(query): Query<UrlQuery>,
) -> Result<Json<Added>, NodeError> {
    let url = required(query.url, "url")?;
    let url = url.parse::<NodeUrl>().map_err(|e| NodeError::BadValue {
        what: e.to_string(),
        remedy: "give the address that is lease.advertise-url of the node".to_owned(),
    })?;
    node.add(url.to_string()).await.map(Json)
}

async fn invite(
    State(node): State<Node>,
    Json(invitation): Json<Invitation>,
) -> Result<Json<serde_json::Value>, NodeError> {
    node.invite(invitation)?;
    Ok(Json(serde_json::json!({})))
}

async fn remove(
    State(node): State<Node>,
    Query(query): Query<NodeQuery>,
) -> Result<Json<serde_json::Value>, NodeError> {
    let id = query.id()?.ok_or(NodeError::MissingParameter("node"))?;
    node.remove(id).await?;
    Ok(Json(serde_json::json!({ "removed": show_id(id) })))
}

async fn opened(State(node): State<Node>, Json(request): Json<FenceRequest>) {
    node.opened(request);
}

async fn accepted(State(node): State<Node>, Json(request): Json<FenceRequest>) {
    node.accepted(request);
}

#[derive(Deserialize)]
struct DurabilityQuery {
    value: Option<String>,
    db: Option<String>,
}

async fn durability(
    State(node): State<Node>,
    Query(query): Query<DurabilityQuery>,
) -> Result<Json<serde_json::Value>, NodeError> {
    let db = query.db;
    if let Some(db) = &db {
        // An empty one is no name: taken for none, it would be about the whole cluster.
        db.parse::<litefs_base::DbName>()?;
    }
    let value = match query.value.as_deref() {
        None | Some("") => return Err(NodeError::MissingParameter("value")),
        Some("default") if db.is_some() => None,
        Some(text) => Some(parse_durability(text).map_err(|e| NodeError::BadValue {
            what: e.to_string(),
            remedy: format!("{DURABILITY_REMEDY}; or default for a single database"),
        })?),
    };
    let unheld = node.set_durability(db.clone(), value).await?;
    Ok(Json(
        serde_json::json!({ "db": db, "durability": query.value, "unheld": unheld }),
    ))
}

#[derive(Deserialize)]
struct RegionQuery {
    value: Option<String>,
}

async fn preferred_region(
    State(node): State<Node>,
    Query(query): Query<RegionQuery>,
) -> Result<Json<serde_json::Value>, NodeError> {
    let value = query.value.ok_or(NodeError::MissingParameter("value"))?;
    node.set_preferred_region(value.clone()).await?;
    Ok(Json(serde_json::json!({ "preferredRegion": value })))
}

async fn handoff(
    State(node): State<Node>,
    Query(query): Query<NodeQuery>,
) -> Result<Json<Peer>, NodeError> {
    node.handoff(query.id()?).await.map(Json)
}

async fn hold(State(node): State<Node>, request: Request) -> Result<Response, NodeError> {
    let hold = node.hold().await?;
    super::upgrade::accept(request, HOLD_PROTOCOL, async move |upgraded| {
        // However the connection ends, its command has ended or cannot be reached.
        let _ = TokioIo::new(upgraded).read_u8().await;
        drop(hold);
    })
}

async fn promote(State(member): State<Member>) -> Result<Json<Peer>, NodeError> {
    match member {
        Member::Elected(node, _) => node.promote().await.map(Json),
        Member::Static(Some(primary)) => Ok(Json(primary)),
        Member::Static(None) => Err(NodeError::Conflict {
            what: "the primary is fixed (lease.type: static)".to_owned(),
            remedy: "run the program on the primary, or use lease.type: raft".to_owned(),
        }),
    }
}
