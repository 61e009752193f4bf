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

/// What the route needs of a node.
pub trait IllnessApi: Send + Sync + 'static {
    /// Notes a report, unless it comes from another cluster.
    fn hear(&self, node: u64, report: Report);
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
) -> Result<(), NodeError> {
    if let Some(illness) = &mut report.illness {
        let printable = illness.why.chars().filter(|c| !c.is_control());
        illness.why = printable.take(MAX_WHY_LEN).collect();
    }
    node.hear(parse_id(&report.node)?, report);
    Ok(())
}
