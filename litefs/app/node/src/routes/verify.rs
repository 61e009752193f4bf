//! The routes that check a node's pages, and exchange good copies between nodes.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Query, State};
use serde::Deserialize;

use crate::verify::Verifier;
use litefs_api::verify::{Exchange, Verified};
use litefs_rpc::error::NodeError;
use litefs_rpc::routes::{Content, Kind, Need, Route, Table};
use litefs_rpc::server::blocking;

/// Declares the routes.
pub(super) fn routes(node: Option<Arc<Verifier>>) -> Table {
    let routes = [
        Route::post("/v1/verify", Need::ADMIN, Kind::Repair)
            .does("checks and heals the pages of all databases")
            .optional("name", "only this database")
            .to(verify),
        Route::post("/v1/pages", Need::Node, Kind::Repair)
            .does("exchanges good copies of damaged pages")
            .takes(Content::Json)
            .to(exchange),
    ];
    Table::new(node, routes)
}

#[derive(Deserialize)]
struct VerifyQuery {
    name: Option<String>,
}

async fn verify(
    State(node): State<Arc<Verifier>>,
    Query(query): Query<VerifyQuery>,
) -> Result<Json<Verified>, NodeError> {
    let name = query.name.map(|name| name.parse()).transpose()?;
    node.verify(name).await.map(Json)
}

async fn exchange(
    State(node): State<Arc<Verifier>>,
    Json(theirs): Json<Exchange>,
) -> Result<Json<Exchange>, NodeError> {
    blocking(move || Ok(Json(node.exchange(theirs)))).await
}
