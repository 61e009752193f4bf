//! `POST /v1/illness`: a node reports that it is ill or drains, or that this has ended.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use serde::{Deserialize, Serialize};

use super::cluster::parse_id;
use super::error::NodeError;
use super::routes::{Content, Kind, Need, Route, Table};
use litefs_base::illness::Illness;

/// The most characters that are kept of a reason.
const MAX_WHY_LEN: usize = 512;

/// The body of the request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Identity of the node's cluster, if it has joined one.
    #[serde(rename = "clusterID")]
    pub cluster_id: Option<String>,
    /// Identity of the node, 16 hex digits.
    pub node: String,
    /// Nothing if the node is well again.
    pub illness: Option<Illness>,
    /// Whether it drains before a stop.
    #[serde(
        default,
        rename = "isDraining",
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub is_draining: bool,
}

/// What the route needs of a node.
pub trait IllnessApi: Send + Sync + 'static {
    /// Notes a report, unless it comes from another cluster.
    fn hear(&self, node: u64, report: Report);
}

/// Declares the route.
pub fn routes(node: Option<Arc<dyn IllnessApi>>) -> Table {
    let route = Route::post("/v1/illness", Need::Node, Kind::Query)
        .does("reports whether the caller is ill or drains")
        .takes(Content::Json)
        .returns(Content::Empty)
        .to(hear);
    Table::new(node, [route])
}

async fn hear(
    State(node): State<Arc<dyn IllnessApi>>,
    Json(mut report): Json<Report>,
) -> Result<(), NodeError> {
    if let Some(illness) = &mut report.illness {
        let printable = illness.why.chars().filter(|c| !c.is_control());
        illness.why = printable.take(MAX_WHY_LEN).collect();
    }
    node.hear(parse_id(&report.node)?, report);
    Ok(())
}
