//! Checks of a node's pages, and the exchange of good copies between nodes.

use std::future::Future;
use std::sync::Arc;

use axum::Json;
use axum::extract::{Query, State};
use serde::{Deserialize, Serialize};

use super::error::NodeError;
use super::routes::{Content, Kind, Need, Route, Table};
use super::server::blocking;
use litefs_base::DbName;

/// The response of `POST /v1/verify`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Verified {
    /// By name.
    pub databases: Vec<VerifiedDb>,
    /// The replicated files, if the node has any and all databases were asked for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<super::files::VerifiedFiles>,
}

/// The result for one database.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VerifiedDb {
    /// Its path in the mount.
    pub name: String,
    /// Pages that it has.
    pub page_count: u32,
    /// Damaged pages that were restored during the request.
    pub healed_count: u64,
    /// Pages that are still damaged.
    pub damaged_count: u64,
    /// Pages whose first byte is inverted on all nodes, as by litefs 0.5.0 beside SQLite 3.55.
    #[serde(default)]
    pub inverted_count: u64,
    /// Why some pages were not checked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// The request and the response of `POST /v1/pages`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Exchange {
    /// Pages that are damaged on the sender.
    pub wanted: Vec<Pages<u64>>,
    /// Pages that the other node has asked for, in hexadecimal.
    pub copies: Vec<Pages<String>>,
}

/// Pages of one database, each with its checksum or its bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pages<T> {
    /// The database.
    pub name: String,
    /// By page number.
    pub pages: Vec<(u32, T)>,
}

/// What the routes need of the node.
pub trait VerifyApi: Send + Sync + 'static {
    /// Checks one database or all, and waits a limited time for damaged pages to be healed.
    ///
    /// # Errors
    /// `NotFound`.
    fn verify(
        self: Arc<Self>,
        name: Option<DbName>,
    ) -> impl Future<Output = Result<Verified, NodeError>> + Send;
    /// Takes another node's copies, and returns those that it wants. May block.
    fn exchange(&self, theirs: Exchange) -> Exchange;
}

/// Declares the routes.
pub fn routes<N: VerifyApi>(node: Option<Arc<N>>) -> Table {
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

async fn verify<N: VerifyApi>(
    State(node): State<Arc<N>>,
    Query(query): Query<VerifyQuery>,
) -> Result<Json<Verified>, NodeError> {
    let name = query.name.map(|name| name.parse()).transpose()?;
    node.verify(name).await.map(Json)
}

async fn exchange<N: VerifyApi>(
    State(node): State<Arc<N>>,
    Json(theirs): Json<Exchange>,
) -> Result<Json<Exchange>, NodeError> {
    blocking(move || Ok(Json(node.exchange(theirs)))).await
}
