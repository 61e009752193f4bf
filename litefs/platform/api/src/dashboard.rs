//! Serves the dashboard's files, which are in `litefs/dashboard`, and tells it the caller's role.
//!
//! The page uses relative addresses only, so it also works below the path of `litefs dashboard`.

use axum::extract::Path;
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Json};
use serde_json::{Value, json};

use litefs_rpc::access::Granted;
use litefs_rpc::error::NodeError;
use litefs_rpc::routes::{Content, Kind, Need, Route, Table};
use litefs_security::Role;

const MANUAL: &str = "operate/dashboard.md";
const HTML: &str = "text/html; charset=utf-8";
const PAGE: &str = include_str!("../../../dashboard/index.html");

macro_rules! files {
    ($($name:literal),* $(,)?) => {
        &[$(($name, include_str!(concat!("../../../dashboard/", $name)))),*]
    };
}

const FILES: &[(&str, &str)] = files![
    "actions.js",
    "api.js",
    "charts.js",
    "databases.js",
    "dialog.js",
    "dom.js",
    "findings.js",
    "format.js",
    "handoff.js",
    "home.js",
    "icon.svg",
    "incidents.js",
    "logs.js",
    "main.js",
    "nodes.js",
    "overview.js",
    "pages.js",
    "regions.js",
    "releases.js",
    "style.css",
    "theme.js",
    "traffic.js",
];

/// The page loads only its own files, and no other page may frame it or keep a handle on it. With
/// Trusted Types the browser refuses to turn text into markup (CSP Level 3).
const GUARDS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
         connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
         require-trusted-types-for 'script'",
    ),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    // With `no-referrer`, a POST may have `Origin: null` (Fetch standard), which is refused.
    ("referrer-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
    ("cache-control", "no-store"),
];

/// Declares the routes.
pub fn routes(is_served: bool) -> Table {
    let routes = [
        Route::get("/", Need::Observer, Kind::Query)
            .does("shows the dashboard")
            .see(MANUAL)
            .returns(Content::Media("text/html"))
            .to(async || with_guards(HTML, PAGE)),
        Route::get("/dashboard/{file}", Need::Observer, Kind::Query)
            .does("sends a file of the dashboard")
            .required("file", "its name")
            .returns(Content::Media("*/*"))
            .to(file),
        Route::get("/v1/role", Need::Observer, Kind::Query)
            .does("shows the caller's `role`: `local`, `read`, `write` or `admin`")
            .to(role),
    ];
    Table::new(is_served.then_some(()), routes)
}

/// Adds the headers that keep other sites away from a response.
pub fn guard(headers: &mut HeaderMap) {
    for (name, value) in GUARDS {
        headers.insert(name, HeaderValue::from_static(value));
    }
}

fn with_guards(media_type: &'static str, text: &'static str) -> Response {
    let mut response = ([(header::CONTENT_TYPE, media_type)], text).into_response();
    guard(response.headers_mut());
    response
}

async fn file(Path(name): Path<String>) -> Result<Response, NodeError> {
    let found = FILES.iter().find(|(known, _)| *known == name);
    let (_, text) = found.ok_or_else(|| NodeError::NoEndpoint(format!("GET /dashboard/{name}")))?;
    let media_type = match name.rsplit('.').next() {
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        _ => "image/svg+xml",
    };
    Ok(with_guards(media_type, text))
}

/// Nodes may do everything.
async fn role(granted: Option<Extension<Granted>>) -> Json<Value> {
    let role = granted.map_or(Some(Role::Admin), |Extension(Granted(role))| role);
    Json(json!({ "role": role.map_or_else(|| "local".to_owned(), |role| role.to_string()) }))
}
