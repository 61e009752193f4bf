//! Describes the table of routes in OpenAPI 3.1.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use serde_json::{Value, json};

use crate::transfer::SQLITE;
use litefs_rpc::routes::{Content, Form, Kind, Need, Route, Table};

/// Adds `GET /v1/openapi.json` to `table`. The document that it serves describes every route,
/// including this new route.
pub fn describe(table: Table) -> Table {
    let own = Route::get("/v1/openapi.json", Need::Observer, Kind::Report)
        .does("describes all routes in OpenAPI 3.1");
    let all: Arc<[Route]> = table.routes.iter().chain([&own]).cloned().collect();
    let handler = move |State(all): State<Arc<[Route]>>| async move { Json(document(&all)) };
    table.merge(Table::new(Some(all), [own.to(handler)]))
}

pub fn document(routes: &[Route]) -> Value {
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
            "schema": match parameter.form {
                Form::Text => json!({ "type": "string" }),
                Form::Flag => json!({ "type": "boolean" }),
                Form::Count => json!({ "type": "integer", "minimum": 0 }),
            },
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
    for (status, meaning) in failures(route) {
        operation["responses"][status.to_string()] =
            json!({ "$ref": "#/components/responses/error", "description": meaning });
    }
    if route.kind == Kind::Subscription && route.response != Content::Json {
        operation["x-endless"] = true.into();
    }
    if let Some(page) = route.page {
        operation["description"] = format!("See docs/{page}.").into();
    }
    if let Some(request) = route.request {
        operation["requestBody"] = json!({ "required": true, "content": media(request) });
    }
    operation
}

/// Returns the statuses that a request may get although it agrees with the schemas.
fn failures(route: &Route) -> Vec<(u16, &'static str)> {
    let mut all = vec![(503, "The node or the primary cannot do this now.")];
    let has_text = route.parameters.iter().any(|it| it.form == Form::Text);
    if has_text || route.request.is_some() {
        all.push((400, "A text or the body does not have its format."));
    }
    if route.request == Some(Content::Json) {
        all.push((422, "The JSON lacks a field, or has a wrong one."));
    }
    if let Content::Upgrade(_) = route.response {
        all.push((426, "The request does not ask for the protocol."));
    }
    all.extend(&route.failures);
    all
}

fn media(content: Content) -> Value {
    match content {
        Content::Empty | Content::Upgrade(_) => json!({}),
        Content::Json => json!({ "application/json": { "schema": { "type": "object" } } }),
        Content::Media(media_type) => json!({ media_type: {} }),
        Content::Database => json!({ SQLITE: {} }),
    }
}
