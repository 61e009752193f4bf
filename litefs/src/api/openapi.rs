//! Describes the table of routes in OpenAPI 3.1.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use serde_json::{Value, json};

use super::routes::{Content, Kind, Need, Route, Table};
use super::server::SQLITE;

/// Adds `GET /v1/openapi.json` to `table`. The document that it serves describes every route,
/// including this new route.
pub fn describe(table: Table) -> Table {
    let own = Route::get("/v1/openapi.json", Need::Observer, Kind::Report)
        .does("describes all routes in OpenAPI 3.1");
    let all: Arc<[Route]> = table.routes.iter().chain([&own]).cloned().collect();
    let handler = async |State(all): State<Arc<[Route]>>| Json(document(&all));
    table.merge(Table::new(Some(all), [own.to(handler)]))
}

pub(super) fn document(routes: &[Route]) -> Value {
    let mut document: Value =
        serde_json::from_str(include_str!("openapi.json")).expect("a test reads it");
    document["info"]["version"] = env!("CARGO_PKG_VERSION").into();
    for route in routes {
        document["paths"][route.path][route.method.as_str().to_lowercase()] = operation(route);
    }
    document
}

fn operation(route: &Route) -> Value {
    let parameters = route.parameters.iter().map(|parameter| {
        let is_in_path = route.path.contains(&format!("{{{}}}", parameter.name));
        json!({
            "name": parameter.name,
            "in": if is_in_path { "path" } else { "query" },
            "description": parameter.meaning,
            "required": parameter.is_required,
            "schema": { "type": "string" },
        })
    });
    let (status, outcome) = match route.response {
        Content::Upgrade(protocol) => ("101", format!("The connection changes to {protocol}.")),
        _ => ("200", "Success.".to_owned()),
    };
    let security = match route.need {
        Need::Observer | Need::ObserverOrRemoved => json!([{}, { "token": [] }, { "node": [] }]),
        Need::Role(role) => json!([{ "token": [role.to_string()] }, { "node": [] }]),
        Need::Node | Need::NodeOrRemoved => json!([{ "node": [] }]),
    };
    let mut operation = json!({
        "summary": route.summary,
        "parameters": Value::from_iter(parameters),
        "responses": {
            status: { "description": outcome, "content": media(route.response) },
            "default": { "$ref": "#/components/responses/error" },
        },
        "security": security,
        "x-needs": route.need.to_string(),
        "x-limit": route.kind.rule().name,
        "x-relayed": route.is_relayed,
    });
    if let Some(page) = route.page {
        operation["description"] = format!("See docs/{page}.").into();
    }
    if let Some(request) = route.request {
        operation["requestBody"] = json!({ "required": true, "content": media(request) });
    }
    operation
}

fn media(content: Content) -> Value {
    match content {
        Content::Empty | Content::Upgrade(_) => json!({}),
        Content::Json => json!({ "application/json": { "schema": { "type": "object" } } }),
        Content::Media(media_type) => json!({ media_type: {} }),
        Content::Database => json!({ SQLITE: {} }),
    }
}
