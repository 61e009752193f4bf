//! `GET /v1/changes`: the changed rows of a database, as server-sent events.

use std::convert::Infallible;
use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::extract::{Query, State};
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse as _, Response};
use futures_util::{StreamExt as _, stream};
use serde::Deserialize;

use crate::feed::Feeds;
use litefs_api::changes::{Listener, PATH, table_names};
use litefs_base::{DbName, clock};
use litefs_ltx::Pos;
use litefs_rpc::access::Granted;
use litefs_rpc::error::NodeError;
use litefs_rpc::routes::{Content, Kind, Need, Route, Table};

const EVENT_STREAM: &str = "text/event-stream";

/// Declares the route. It sends names of tables and row ids, but no values.
pub(super) fn routes(node: Option<Arc<Feeds>>) -> Table {
    let route = Route::get(PATH, Need::Observer, Kind::Subscription)
        .does("streams the changed rows of a database")
        .see("reference/changes.md")
        .required("db", "the database")
        .optional("tables", "only these tables, with commas between them")
        .optional(
            "since",
            "the position of the last event that the listener has",
        )
        .returns(Content::Media(EVENT_STREAM))
        .to(changes);
    Table::new(node, [route])
}

#[derive(Deserialize)]
struct ChangesQuery {
    db: Option<String>,
    tables: Option<String>,
    since: Option<String>,
}

async fn changes(
    State(node): State<Arc<Feeds>>,
    Query(query): Query<ChangesQuery>,
    granted: Option<Extension<Granted>>,
    headers: HeaderMap,
) -> Result<Response, NodeError> {
    let db: DbName = query.db.ok_or(NodeError::MissingParameter("db"))?.parse()?;
    // A row id is often a key. So the feed of a private database needs the right to read it.
    let lacks_role = matches!(granted, Some(Extension(Granted(None))));
    let (asked, name) = (node.clone(), db.clone());
    let is_shut_out = move || lacks_role && asked.is_private(&name);
    if is_shut_out() {
        return Err(NodeError::Unauthorized(
            "the database is private, and the request came neither by TLS nor from the node's user",
        ));
    }
    // A client that reconnects repeats its URL, so the header is the newer of the two.
    let last_id = headers.get("last-event-id");
    let last_id = last_id.map(|id| String::from_utf8_lossy(id.as_bytes()).into_owned());
    let since = [last_id, query.since]
        .into_iter()
        .flatten()
        .find(|it| !it.is_empty());
    let since = since.as_deref().map(position).transpose()?;
    let tables = table_names(&query.tables.unwrap_or_default())?;
    let listener = Listener::new(node.subscribe(&db)?, tables, since, clock::wall_ms());
    let batches = stream::unfold(listener, |mut listener| async {
        Some((stream::iter(listener.next().await?), listener))
    });
    // A database may become private later.
    let batches = batches.take_while(move |_| std::future::ready(!is_shut_out()));
    let head = [
        (header::CONTENT_TYPE, EVENT_STREAM),
        (header::CACHE_CONTROL, "no-store"),
    ];
    Ok((
        head,
        Body::from_stream(batches.flatten().map(Ok::<_, Infallible>)),
    )
        .into_response())
}

fn position(text: &str) -> Result<Pos, NodeError> {
    text.trim().parse().map_err(|_| NodeError::BadValue {
        what: "`since` or Last-Event-ID is not a position".to_owned(),
        remedy: "give the id of the last event, such as 000000000000002a/8f3c61b2a07d94e5"
            .to_owned(),
    })
}
