//! The routes for the diverged transactions that a node has kept.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::response::Response;
use serde::Deserialize;

use crate::diverged::Diverged;
use litefs_api::diverged::{Detail, Listing};
use litefs_api::transfer::{SQLITE, stream_out};
use litefs_rpc::error::NodeError;
use litefs_rpc::routes::{Content, Form, Kind, Need, Route, Table};
use litefs_rpc::server::blocking;

/// Declares the routes.
pub(super) fn routes(node: Option<Arc<Diverged>>) -> Table {
    let routes = [
        Route::get("/v1/lost", Need::READ, Kind::Report)
            .does("lists this node's diverged transactions")
            .see("operate/diverged-transactions.md")
            .to(list),
        Route::get("/v1/lost/{id}", Need::READ, Kind::Report)
            .does("shows one entry")
            .required("id", "the entry")
            .optional(
                "pages",
                "`true` lists the pages that differ from the live database",
            )
            .of(Form::Flag)
            .to(show),
        Route::get("/v1/lost/{id}/export", Need::READ, Kind::Copy)
            .does("sends an entry's whole database")
            .required("id", "the entry")
            .optional(
                "records",
                "a range of TXIDs, as `FIRST-LAST`. The response is then the saved LTX file \
                 with that range",
            )
            .returns(Content::Database)
            .to(export),
        Route::delete("/v1/lost/{id}", Need::ADMIN, Kind::Report)
            .does("removes an entry for good")
            .required("id", "the entry")
            .to(discard),
    ];
    Table::new(node, routes)
}

async fn list(State(node): State<Arc<Diverged>>) -> Result<Json<Listing>, NodeError> {
    let (lost, files) = blocking(move || Ok((node.list()?, node.list_files()))).await?;
    Ok(Json(Listing { lost, files }))
}

#[derive(Deserialize)]
struct ShowQuery {
    #[serde(default)]
    pages: bool,
}

async fn show(
    State(node): State<Arc<Diverged>>,
    Path(id): Path<String>,
    Query(query): Query<ShowQuery>,
) -> Result<Json<Detail>, NodeError> {
    blocking(move || node.show(&id, query.pages))
        .await
        .map(Json)
}

#[derive(Deserialize)]
struct ExportQuery {
    records: Option<String>,
}

async fn export(
    State(node): State<Arc<Diverged>>,
    Path(id): Path<String>,
    Query(query): Query<ExportQuery>,
) -> Result<Response, NodeError> {
    let Some(records) = query.records.filter(|text| !text.is_empty()) else {
        let database = blocking(move || node.export(&id)).await?;
        return Ok(stream_out(database, SQLITE));
    };
    let range = records
        .split_once('-')
        .and_then(|(first, last)| Some((first.parse().ok()?, last.parse().ok()?)));
    let Some((first, last)) = range else {
        return Err(NodeError::NotKept {
            id,
            what: format!("{records:?} is not a range of transactions"),
            remedy:
                "give one as `litefs lost show --json` shows it, FIRST-LAST, 16 hex digits each"
                    .to_owned(),
        });
    };
    let record = blocking(move || node.export_record(&id, first, last)).await?;
    Ok(stream_out(record, "application/octet-stream"))
}

async fn discard(
    State(node): State<Arc<Diverged>>,
    Path(id): Path<String>,
) -> Result<Json<serde_json::Value>, NodeError> {
    let id = blocking(move || node.discard(&id)).await?;
    Ok(Json(serde_json::json!({ "discarded": id })))
}
