//! `/v1/drain`: prepares a node for a stop, and says whether it is safe to stop.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::{Query, State};
use serde::Deserialize;

use crate::drain::Drain;
use litefs_api::drain::Drained;
use litefs_config::parse_duration;
use litefs_rpc::error::NodeError;
use litefs_rpc::routes::{Kind, Need, Route, Table};

const PAGE: &str = "operate/operations.md#drain-a-node-before-a-stop";
const DEFAULT_IDLE: Duration = Duration::from_secs(2);
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_TIMEOUT: Duration = Duration::from_secs(3600);

/// Declares the routes.
pub(super) fn routes(node: Option<Arc<Drain>>) -> Table {
    let routes = [
        Route::post("/v1/drain", Need::ADMIN, Kind::Change)
            .does("drains this node, and says whether it is safe to stop")
            .see(PAGE)
            .optional(
                "idle",
                "how long the node must be without requests; `2s` by default",
            )
            .optional("timeout", "how long to wait; `30s` by default")
            .to(drain),
        Route::delete("/v1/drain", Need::ADMIN, Kind::Change)
            .does("ends the drain")
            .to(async |State(node): State<Arc<Drain>>| Json(node.undo())),
    ];
    Table::new(node, routes)
}

#[derive(Deserialize)]
struct Times {
    idle: Option<String>,
    timeout: Option<String>,
}

fn duration(name: &'static str, text: Option<String>) -> Result<Option<Duration>, NodeError> {
    let parsed = text.map(|text| parse_duration(&text)).transpose();
    parsed.map_err(|why| NodeError::BadValue {
        what: format!("{name}: {why}"),
        remedy: "write a duration such as 30s".to_owned(),
    })
}

async fn drain(
    State(node): State<Arc<Drain>>,
    Query(times): Query<Times>,
) -> Result<Json<Drained>, NodeError> {
    let idle = duration("idle", times.idle)?.unwrap_or(DEFAULT_IDLE);
    let timeout = duration("timeout", times.timeout)?.unwrap_or(DEFAULT_TIMEOUT);
    if idle >= timeout || timeout > MAX_TIMEOUT {
        return Err(NodeError::BadValue {
            what: format!("a drain cannot have idle {idle:?} and timeout {timeout:?}"),
            remedy: "make the timeout longer than idle, and an hour at most".to_owned(),
        });
    }
    Ok(Json(node.drain(idle, timeout).await))
}
