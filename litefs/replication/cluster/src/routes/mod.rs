//! The routes for elections, members and the settings of a cluster. `endpoints` does their work.

pub mod heartbeats;
pub mod illness;

use std::sync::Arc;

use axum::Json;
use axum::body::Bytes;
use axum::extract::{Query, Request, State};
use axum::http::Method;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use serde::Deserialize;

use crate::endpoints::Endpoints;
use litefs_config::{DURABILITY_REMEDY, NodeUrl, parse_durability};
use litefs_net::Dialer;
use litefs_rpc::client::RELAYED;
use litefs_rpc::cluster::{
    Added, FenceReply, FenceRequest, HOLD_PATH, HOLD_PROTOCOL, Invitation, JoinReply, JoinRequest,
    Overview, Peer, parse_id, show_id,
};
use litefs_rpc::error::{NodeError, required};
use litefs_rpc::relay::relay;
use litefs_rpc::routes::{Content, Form, Kind, Need, Route, Table};

/// How a node takes part in its cluster.
#[derive(Clone)]
pub enum Member {
    /// The cluster elects its primary. This node uses the `Dialer` to relay requests to the
    /// primary.
    Elected(Arc<Endpoints>, Dialer),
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

fn routes_of_each_node(node: Option<Arc<Endpoints>>) -> Table {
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
            .of(Form::Flag)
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
            .may_fail(409, "this node does not lead that epoch")
            .to(accepted),
        Route::post("/v1/raft", Need::NodeOrRemoved, Kind::Election)
            .does("carries a message of Raft")
            .takes(Content::Media("application/octet-stream"))
            .returns(Content::Media("application/octet-stream"))
            .to(raft),
    ];
    Table::new(node, routes)
}

fn routes_of_primary(node: Option<Arc<Endpoints>>) -> Table {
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

async fn raft(State(node): State<Arc<Endpoints>>, body: Bytes) -> Result<Bytes, NodeError> {
    if body.is_empty() {
        return Err(NodeError::BadValue {
            what: "the request has no body".to_owned(),
            remedy: "leave this route to the nodes".to_owned(),
        });
    }
    node.raft(body).await
}

async fn overview(
    State(node): State<Arc<Endpoints>>,
    Query(query): Query<NodeQuery>,
) -> Result<Json<Overview>, NodeError> {
    Ok(Json(Overview {
        may_return: query.id()?.is_some_and(|id| node.may_return(id)),
        ..node.overview()
    }))
}

async fn leave(
    State(node): State<Arc<Endpoints>>,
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
    State(node): State<Arc<Endpoints>>,
    Query(query): Query<SurvivorsQuery>,
) -> Result<Json<serde_json::Value>, NodeError> {
    let list = required(query.survivors, "survivors")?;
    let ids = list.split(',').map(|id| parse_id(id).map(show_id));
    node.recover(ids.collect::<Result<_, _>>()?, query.force)
        .await?;
    Ok(Json(serde_json::json!({})))
}

async fn fence(
    State(node): State<Arc<Endpoints>>,
    Json(request): Json<FenceRequest>,
) -> Result<Json<FenceReply>, NodeError> {
    node.fence(request).await.map(Json)
}

async fn join(
    State(node): State<Arc<Endpoints>>,
    Json(request): Json<JoinRequest>,
) -> Result<Json<JoinReply>, NodeError> {
    node.join(request).await.map(Json)
}

/// Relays a POST request to the primary. The request is handled locally if this node is the
/// primary, if no primary is known, or if the request was already relayed once.
async fn to_primary(
    State((node, dialer)): State<(Arc<Endpoints>, Dialer)>,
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

#[derive(Deserialize)]
struct UrlQuery {
    url: Option<String>,
}

async fn add(
    State(node): State<Arc<Endpoints>>,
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
    State(node): State<Arc<Endpoints>>,
    Json(invitation): Json<Invitation>,
) -> Result<Json<serde_json::Value>, NodeError> {
    node.invite(invitation)?;
    Ok(Json(serde_json::json!({})))
}

async fn remove(
    State(node): State<Arc<Endpoints>>,
    Query(query): Query<NodeQuery>,
) -> Result<Json<serde_json::Value>, NodeError> {
    let id = query.id()?.ok_or(NodeError::MissingParameter("node"))?;
    node.remove(id).await?;
    Ok(Json(serde_json::json!({ "removed": show_id(id) })))
}

async fn opened(State(node): State<Arc<Endpoints>>, Json(request): Json<FenceRequest>) {
    node.opened(request);
}

async fn accepted(
    State(node): State<Arc<Endpoints>>,
    Json(request): Json<FenceRequest>,
) -> Result<(), NodeError> {
    node.accepted(request)
}

#[derive(Deserialize)]
struct DurabilityQuery {
    value: Option<String>,
    db: Option<String>,
}

async fn durability(
    State(node): State<Arc<Endpoints>>,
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
    State(node): State<Arc<Endpoints>>,
    Query(query): Query<RegionQuery>,
) -> Result<Json<serde_json::Value>, NodeError> {
    let value = query.value.ok_or(NodeError::MissingParameter("value"))?;
    node.set_preferred_region(value.clone()).await?;
    Ok(Json(serde_json::json!({ "preferredRegion": value })))
}

async fn handoff(
    State(node): State<Arc<Endpoints>>,
    Query(query): Query<NodeQuery>,
) -> Result<Json<Peer>, NodeError> {
    node.handoff(query.id()?).await.map(Json)
}

async fn hold(State(node): State<Arc<Endpoints>>, request: Request) -> Result<Response, NodeError> {
    litefs_rpc::upgrade::keep(request, HOLD_PROTOCOL, node.hold().await?)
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
