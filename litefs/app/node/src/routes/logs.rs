//! `GET /v1/logs`: a node's newest log lines, its programs' output, and its proxy's health.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Query, State};
use serde::Deserialize;

use crate::logs::LogReader;
use litefs_api::logs::{Logs, PATH};
use litefs_rpc::error::NodeError;
use litefs_rpc::routes::{Kind, Need, Route, Table};

/// Declares the route. A program may print the content of its databases, hence the permission.
pub(super) fn routes(node: Option<Arc<LogReader>>) -> Table {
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
    State(node): State<Arc<LogReader>>,
    Query(query): Query<LogsQuery>,
) -> Result<Json<Logs>, NodeError> {
    let after_no = query.after.map_or(Ok(0), |text| text.parse());
    let after_no = after_no.map_err(|_| NodeError::BadValue {
        what: "the parameter `after` is not a number".to_owned(),
        remedy: "give the `no` of the last line that you have".to_owned(),
    })?;
    Ok(Json(node.logs(query.node, after_no).await?))
}
