//! `/v1/drain`: prepares a node for a stop, and says whether it is safe to stop.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::{Query, State};
use serde::{Deserialize, Serialize};

use super::cluster::Answering;
use super::error::NodeError;
use super::routes::{Kind, Need, Route, Table};
use litefs_config::parse_duration;

const PAGE: &str = "operate/operations.md#drain-a-node-before-a-stop";
const DEFAULT_IDLE: Duration = Duration::from_secs(2);
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_TIMEOUT: Duration = Duration::from_secs(3600);

/// The response of both routes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Drained {
    /// The node's host name.
    pub node: String,
    /// Whether the node drains now.
    pub is_draining: bool,
    /// Whether the node can stop without harm to clients, the cluster and the backup.
    pub is_safe_to_stop: bool,
    /// Why it cannot, and what to do.
    pub obstacles: Vec<String>,
}

/// What the routes need of a node.
pub trait DrainApi: Send + Sync + 'static {
    /// Begins to drain, and waits up to `timeout` until the node is safe to stop. No client may
    /// have sent a request for `idle`.
    fn drain(&self, idle: Duration, timeout: Duration) -> Answering<'_, Drained>;
    /// Ends the drain.
    fn undo(&self) -> Drained;
}

type Node = Arc<dyn DrainApi>;

/// Declares the routes.
pub fn routes(node: Option<Node>) -> Table {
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
            .to(async |State(node): State<Node>| Json(node.undo())),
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
    State(node): State<Node>,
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
    node.drain(idle, timeout).await.map(Json)
}
