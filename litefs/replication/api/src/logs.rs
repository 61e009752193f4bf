//! `GET /v1/logs`: a node's newest log lines, its programs' output, and its proxy's health.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Query, State};
use serde::{Deserialize, Serialize};

use super::cluster::Answering;
use super::error::NodeError;
use super::routes::{Kind, Need, Route, Table};
use litefs_base::recent_lines::Line;

/// The path of the route.
pub const PATH: &str = "/v1/logs";

/// The response of the route.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Logs {
    /// The node's id.
    pub node: String,
    /// Whether litefs starts programs there.
    pub has_programs: bool,
    /// Whether they write to a terminal. That output is not kept.
    pub is_terminal: bool,
    /// The text of `GET /litefs/health`, if the node has a proxy.
    pub health: Option<String>,
    /// The oldest first.
    pub lines: Vec<Line>,
}

/// What the route needs of a node.
pub trait LogsApi: Send + Sync + 'static {
    /// Returns the lines after a number, of this node or of the one with the id `node`.
    fn logs(&self, node: Option<String>, after_no: i64) -> Answering<'_, Logs>;
}

/// Declares the route. A program may print the content of its databases, hence the permission.
pub fn routes(node: Option<Arc<dyn LogsApi>>) -> Table {
    let route = Route::get(PATH, Need::READ, Kind::Report)
        .does("shows a node's newest log lines, and its programs' output")
        .see("operate/dashboard.md#logs")
        .optional("node", "the id of another node")
        .optional("after", "only lines after this line number")
        .to(logs);
    Table::new(node, [route])
}

#[derive(Deserialize)]
struct LogsQuery {
    node: Option<String>,
    after: Option<String>,
}

async fn logs(
    State(node): State<Arc<dyn LogsApi>>,
    Query(query): Query<LogsQuery>,
) -> Result<Json<Logs>, NodeError> {
    let after_no = query.after.map_or(Ok(0), |text| text.parse());
    let after_no = after_no.map_err(|_| NodeError::BadValue {
        what: "the parameter `after` is not a number".to_owned(),
        remedy: "give the `no` of the last line that you have".to_owned(),
    })?;
    Ok(Json(node.logs(query.node, after_no).await?))
}
