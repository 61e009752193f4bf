//! The routes for watching one node that also exist in LiteFS 0.5.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use axum::Json;
use axum::extract::{Query, State};
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::api::Api;
use litefs_api::info::{NodeInfo, pos_json};
use litefs_api::{events, replica_metrics};
use litefs_base::DbName;
use litefs_rpc::error::NodeError;
use litefs_rpc::metrics::{LISTED_COUNT, MetricKind, MetricsText};
use litefs_rpc::routes::{Content, Kind, Need, Route, Table};
use litefs_rpc::server::blocking;

const JSON_LINES: &str = "application/x-ndjson";
const PROMETHEUS: &str = "text/plain; version=0.0.4";

/// The state of these routes.
#[derive(Clone)]
pub(super) struct Monitor {
    pub(super) node: Arc<Api>,
    /// Ends the subscriptions.
    pub(super) closing: CancellationToken,
}

/// Declares the routes.
pub(super) fn routes(monitor: Option<Monitor>) -> Table {
    let routes = [
        Route::get("/info", Need::Observer, Kind::Query)
            .does("shows this node's role, its primary, and whether it is ready")
            .to(info),
        Route::get("/events", Need::Observer, Kind::Subscription)
            .does("streams events")
            .see("reference/http-api.md#events")
            .returns(Content::Media(JSON_LINES))
            .to(events_route),
        Route::get("/metrics", Need::Observer, Kind::Report)
            .does("shows metrics")
            .see("reference/metrics.md")
            .optional("databases", "`all` or `recent`")
            .returns(Content::Media(PROMETHEUS))
            .to(metrics),
        Route::get("/debug/vars", Need::Observer, Kind::Report)
            .does("shows positions, here and on replicas")
            .to(debug_vars),
    ];
    Table::new(monitor, routes)
}

async fn info(State(monitor): State<Monitor>) -> Json<NodeInfo> {
    Json(monitor.node.info())
}

async fn events_route(State(monitor): State<Monitor>) -> Response {
    // Subscribe first, so that no change falls between the first line and the second.
    let events = monitor.node.events();
    let is_primary = monitor.node.info().is_primary;
    let hostname = monitor.node.primary_hostname();
    let init = events::init(is_primary, hostname.as_deref());
    let body = events::body(&init, events, monitor.closing.clone());
    let kind = HeaderValue::from_static(JSON_LINES);
    ([(header::CONTENT_TYPE, kind)], body).into_response()
}

#[derive(Deserialize)]
struct MetricsQuery {
    databases: Option<String>,
}

async fn metrics(
    State(monitor): State<Monitor>,
    Query(query): Query<MetricsQuery>,
    headers: HeaderMap,
) -> Result<Response, NodeError> {
    let lists_all = match query.databases.as_deref() {
        Some("all") => true,
        Some("recent") => false,
        None => is_collector(&headers),
        Some(other) => {
            return Err(NodeError::BadValue {
                what: format!("databases={other} is not known"),
                remedy: "write databases=all or databases=recent".to_owned(),
            });
        }
    };
    let text = blocking(move || Ok(metrics_text(&monitor, lists_all))).await?;
    let kind = HeaderValue::from_static(PROMETHEUS);
    let headers = [
        (header::CONTENT_TYPE, kind),
        (header::VARY, HeaderValue::from_static("accept")),
    ];
    Ok((headers, text).into_response())
}

/// Returns whether a request names a format of metrics, as collectors do. Dashboards rely on
/// series that never vanish.
fn is_collector(headers: &HeaderMap) -> bool {
    let values = headers.get_all(header::ACCEPT).into_iter();
    values.filter_map(|value| value.to_str().ok()).any(|value| {
        (["text/plain", "openmetrics", "protobuf"].iter()).any(|format| value.contains(format))
    })
}

fn metrics_text(monitor: &Monitor, lists_all: bool) -> String {
    let databases = monitor.node.databases();
    let mut text = match lists_all || databases.len() <= LISTED_COUNT {
        true => MetricsText::default(),
        false => MetricsText::short(monitor.node.written_last(LISTED_COUNT)),
    };
    let replicas = &monitor.node.replicas;
    let gauge = MetricKind::Gauge;
    let is_primary = monitor.node.info().is_primary;
    let help = "1 on the primary.";
    text.single("litefs_is_primary", gauge, help, f64::from(is_primary));
    let help = "Databases on this node.";
    text.single("litefs_db_count", gauge, help, databases.len() as f64);
    let connected = replicas.connected_count() as f64;
    let help = "Replicas that follow this node.";
    text.single("litefs_subscriber_count", gauge, help, connected);
    text.family("litefs_db_txid", gauge, "Last transaction of a database.");
    for (db, pos) in &databases {
        if text.admit(db, false) {
            text.sample("litefs_db_txid", &[("db", db.as_str())], pos.txid.0 as f64);
        }
    }
    let listed = replicas.list();
    let ours: HashMap<&DbName, u64> = databases.iter().map(|(db, pos)| (db, pos.txid.0)).collect();
    let reported = replica_metrics::reported(&listed, is_primary, Instant::now());
    replica_metrics::add(&reported, &ours, &mut text);
    monitor.node.metrics(&mut text);
    text.into_text()
}

async fn debug_vars(State(monitor): State<Monitor>) -> Result<Json<Value>, NodeError> {
    blocking(move || Ok(Json(vars(&monitor)))).await
}

fn vars(monitor: &Monitor) -> Value {
    let databases: serde_json::Map<String, Value> = monitor
        .node
        .databases()
        .iter()
        .map(|(db, pos)| (db.to_string(), pos_json(pos)))
        .collect();
    let now = Instant::now();
    let replicas: Vec<Value> = monitor
        .node
        .replicas
        .list()
        .iter()
        .map(|r| {
            let dbs: serde_json::Map<String, Value> = r
                .dbs
                .iter()
                .map(|(db, state)| {
                    let value = json!({
                        "applied": pos_json(&state.acked.pos),
                        "durable": pos_json(&state.acked.durable),
                        "stalled": state.stalled,
                    });
                    (db.to_string(), value)
                })
                .collect();
            json!({
                "id": format!("{:016X}", r.node_id),
                "hostname": r.hostname,
                "isConnected": r.is_connected,
                "heardSecondsAgo": now.saturating_duration_since(r.heard_at).as_secs_f64(),
                "dbs": dbs,
            })
        })
        .collect();
    json!({ "dbs": databases, "replicas": replicas })
}
