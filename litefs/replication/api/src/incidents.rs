//! The routes of incidents: their records for operators, and their facts between nodes.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse as _, Response};
use litefs_incident::{Fact, Incident};
use serde::{Deserialize, Serialize};

use super::cluster::Answering;
use super::error::NodeError;
use super::routes::{Content, Kind, Need, Route, Table};

const PAGE: &str = "operate/incidents.md";

/// The response of `GET /v1/incidents`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Incidents {
    /// When the node made this report, in milliseconds since 1970.
    pub time_ms: i64,
    /// The nodes that could not be asked. Their latest observations may be missing.
    pub unreached: Vec<String>,
    /// The incidents, newest first.
    pub incidents: Vec<Incident>,
    /// The deploys, newest first. Only one that fails is an incident.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub deploys: Vec<super::deploys::Record>,
}

/// The request and the response of an exchange of facts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Facts {
    /// The sender's cluster, if it has joined one.
    #[serde(rename = "clusterID")]
    pub cluster_id: Option<String>,
    /// The sender's clock, in milliseconds since 1970.
    pub now_ms: i64,
    /// The ids of all facts that the sender has.
    pub known: Vec<u32>,
    /// Facts that the receiver lacks. Their times are by the clock of the node that responds.
    pub facts: Vec<Fact>,
}

/// What the routes need of a node.
pub trait IncidentsApi: Send + Sync + 'static {
    /// Asks the other nodes for their facts, and derives the incidents.
    fn incidents(&self) -> Answering<'_, Incidents>;
    /// Ends the incident of a silent node that is gone for good, and returns its record.
    fn dismiss(&self, id: String) -> Answering<'_, Incident>;
    /// Takes another node's facts, and returns those that it lacks.
    ///
    /// # Errors
    /// That node is of another cluster.
    fn exchange(&self, theirs: Facts) -> Result<Facts, NodeError>;
}

type Node = Arc<dyn IncidentsApi>;

/// Declares the routes.
pub fn routes(node: Option<Node>) -> Table {
    let routes = [
        Route::get("/v1/incidents", Need::Observer, Kind::Report)
            .does("lists the incidents of the cluster, newest first")
            .see(PAGE)
            .to(list),
        Route::get("/v1/incidents/{id}", Need::Observer, Kind::Report)
            .does("shows one incident")
            .see(PAGE)
            .required("id", "the incident's id")
            .optional("format", "`markdown` returns a postmortem instead of JSON")
            .to(show),
        Route::post("/v1/incidents/{id}/dismiss", Need::ADMIN, Kind::Report)
            .does("closes an incident whose node will never return")
            .see(PAGE)
            .required("id", "the incident's id")
            .to(dismiss),
        Route::post("/v1/incidents/facts", Need::Node, Kind::Report)
            .does("exchanges the observations that incidents are made of")
            .takes(Content::Json)
            .to(exchange),
    ];
    Table::new(node, routes)
}

async fn list(State(node): State<Node>) -> Result<Json<Incidents>, NodeError> {
    node.incidents().await.map(Json)
}

#[derive(Deserialize)]
struct ShowQuery {
    format: Option<String>,
}

async fn show(
    State(node): State<Node>,
    Path(id): Path<String>,
    Query(query): Query<ShowQuery>,
) -> Result<Response, NodeError> {
    let all = node.incidents().await?;
    let found = all.incidents.iter().find(|it| it.is_called(&id));
    let found = found.ok_or(NodeError::NoIncident(id))?;
    match query.format.as_deref() {
        None | Some("json") => Ok(Json(found).into_response()),
        Some("markdown") => {
            let media = [(CONTENT_TYPE, "text/markdown; charset=utf-8")];
            Ok((media, found.to_markdown(all.time_ms)).into_response())
        }
        Some(other) => Err(NodeError::BadValue {
            what: format!("{other:?} is no format"),
            remedy: "ask for `json` or `markdown`".to_owned(),
        }),
    }
}

async fn dismiss(
    State(node): State<Node>,
    Path(id): Path<String>,
) -> Result<Json<Incident>, NodeError> {
    node.dismiss(id).await.map(Json)
}

async fn exchange(
    State(node): State<Node>,
    Json(theirs): Json<Facts>,
) -> Result<Json<Facts>, NodeError> {
    node.exchange(theirs).map(Json)
}
