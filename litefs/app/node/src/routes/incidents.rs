//! The routes of incidents: their records for operators, and their facts between nodes.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse as _, Response};
use serde::Deserialize;

use crate::incidents::Recorder;
use litefs_api::incidents::{Facts, Incidents};
use litefs_incident::Incident;
use litefs_rpc::error::NodeError;
use litefs_rpc::routes::{Content, Kind, Need, Route, Table};

const PAGE: &str = "operate/incidents.md";

/// Declares the routes.
pub(super) fn routes(node: Option<Arc<Recorder>>) -> Table {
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

async fn list(State(node): State<Arc<Recorder>>) -> Result<Json<Incidents>, NodeError> {
    node.incidents().await.map(Json)
}

#[derive(Deserialize)]
struct ShowQuery {
    format: Option<String>,
}

async fn show(
    State(node): State<Arc<Recorder>>,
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
    State(node): State<Arc<Recorder>>,
    Path(id): Path<String>,
) -> Result<Json<Incident>, NodeError> {
    node.dismiss(id).await.map(Json)
}

async fn exchange(
    State(node): State<Arc<Recorder>>,
    Json(theirs): Json<Facts>,
) -> Result<Json<Facts>, NodeError> {
    node.exchange(theirs).map(Json)
}
