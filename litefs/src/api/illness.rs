//! `POST /v1/illness`: a node reports that it is ill, or well again.

use std::sync::Arc;

use axum::extract::State;
use axum::routing::post;
use axum::{Json, Router};
use serde::{Deserialize, Serialize};

use super::cluster::parse_id;
use super::error::NodeError;
use crate::base::illness::Illness;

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
}

/// The response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Receipt {
    /// Whether the node that got the report is the primary of the sender's cluster.
    pub is_primary: bool,
}

/// What the route needs of a node.
pub trait IllnessApi: Send + Sync + 'static {
    /// Notes a report. Returns [`Receipt::is_primary`].
    fn hear(&self, node: u64, report: Report) -> bool;
}

/// Makes the route.
pub fn router(node: Arc<dyn IllnessApi>) -> Router {
    Router::new()
        .route("/v1/illness", post(hear))
        .with_state(node)
}

async fn hear(
    State(node): State<Arc<dyn IllnessApi>>,
    Json(mut report): Json<Report>,
) -> Result<Json<Receipt>, NodeError> {
    if let Some(illness) = &mut report.illness {
        let printable = illness.why.chars().filter(|c| !c.is_control());
        illness.why = printable.take(MAX_WHY_LEN).collect();
    }
    let is_primary = node.hear(parse_id(&report.node)?, report);
    Ok(Json(Receipt { is_primary }))
}
