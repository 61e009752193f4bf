//! `POST /v1/illness`: a node reports that it is ill or drains, or that this has ended.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;

use crate::ports::Ports;
use litefs_rpc::cluster::parse_id;
use litefs_rpc::error::NodeError;
use litefs_rpc::illness::Report;
use litefs_rpc::routes::{Content, Kind, Need, Route, Table};

/// The most characters that are kept of a reason.
const MAX_WHY_LEN: usize = 512;

/// Declares the route.
pub fn routes(node: Option<Arc<Ports>>) -> Table {
    let route = Route::post("/v1/illness", Need::Node, Kind::Query)
        .does("reports whether the caller is ill or drains")
        .takes(Content::Json)
        .returns(Content::Empty)
        .to(hear);
    Table::new(node, [route])
}

async fn hear(
    State(node): State<Arc<Ports>>,
    Json(mut report): Json<Report>,
) -> Result<(), NodeError> {
    if let Some(illness) = &mut report.illness {
        let printable = illness.why.chars().filter(|c| !c.is_control());
        illness.why = printable.take(MAX_WHY_LEN).collect();
    }
    let id = parse_id(&report.node)?;
    if report.cluster_id == node.cluster_id() {
        node.condition()
            .hear(id, report.illness, report.is_draining);
    }
    Ok(())
}
