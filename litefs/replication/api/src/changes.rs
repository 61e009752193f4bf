//! `GET /v1/changes`: the changed rows of a database, as server-sent events.
//!
//! | module | job |
//! |---|---|
//! | this one | the route |
//! | `listener` | the place of one listener among the events |
//! | `backlog` | the recent events of a database, which its listeners share |
//! | `event` | one event, and its text |

mod backlog;
mod event;
mod listener;
#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::extract::{Query, State};
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse as _, Response};
use futures_util::{StreamExt as _, stream};
use litefs_ltx::Pos;
use serde::Deserialize;

pub use self::backlog::{Backlog, Subscription};
pub use self::event::{Between, Event};
use self::listener::Listener;
use super::access::Granted;
use super::error::NodeError;
use super::routes::{Content, Kind, Need, Route, Table};
use litefs_base::{DbName, clock};

/// The path of the route.
pub const PATH: &str = "/v1/changes";
const MAX_TABLE_COUNT: usize = 256;
const EVENT_STREAM: &str = "text/event-stream";

/// What the route needs of a node.
pub trait ChangesApi: Send + Sync + 'static {
    /// Adds a listener to the feed of a database, and starts the feed if need be. Does not block.
    ///
    /// # Errors
    /// The database does not exist, or the node is stopping.
    fn subscribe(&self, db: &DbName) -> Result<Subscription, NodeError>;

    /// Returns whether the mode of a database's file denies other users reading.
    fn is_private(&self, db: &DbName) -> bool;
}

/// Declares the route. It sends names of tables and row ids, but no values.
pub fn routes(node: Option<Arc<dyn ChangesApi>>) -> Table {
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
    State(node): State<Arc<dyn ChangesApi>>,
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

/// Reads the list of tables. Each name costs its listener memory, and time for each event.
fn table_names(list: &str) -> Result<Vec<String>, NodeError> {
    let names = list
        .split(',')
        .map(str::trim)
        .filter(|name| !name.is_empty());
    let names: Vec<&str> = names.take(MAX_TABLE_COUNT + 1).collect();
    if names.len() > MAX_TABLE_COUNT {
        return Err(NodeError::BadValue {
            what: format!("`tables` has more than {MAX_TABLE_COUNT} names"),
            remedy: "name fewer tables, or leave `tables` out to hear of all".to_owned(),
        });
    }
    Ok(names.into_iter().map(str::to_owned).collect())
}

fn position(text: &str) -> Result<Pos, NodeError> {
    text.trim().parse().map_err(|_| NodeError::BadValue {
        what: "`since` or Last-Event-ID is not a position".to_owned(),
        remedy: "give the id of the last event, such as 000000000000002a/8f3c61b2a07d94e5"
            .to_owned(),
    })
}
