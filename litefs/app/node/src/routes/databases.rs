//! `GET /export` and `POST /import`, as in LiteFS 0.5.

use std::io::{self, Read};
use std::pin::pin;
use std::sync::Arc;

use axum::Json;
use axum::body::{Body, BodyDataStream, Bytes};
use axum::extract::{Query, State};
use axum::http::{HeaderMap, Uri, header};
use axum::response::{IntoResponse, Response};
use futures_util::StreamExt;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot};

use crate::api::Api;
use litefs_api::backup::parse_privacy;
use litefs_api::info::pos_json;
use litefs_api::transfer::{CHUNKS, SQLITE, stream_out};
use litefs_base::DbName;
use litefs_rpc::client::RELAYED;
use litefs_rpc::error::{NodeError, required};
use litefs_rpc::relay::relay_with;
use litefs_rpc::routes::{Content, Kind, Need, Route, Table};
use litefs_rpc::server::{DRAIN, blocking};

/// How much more of a refused body is read, for clients that only look at the answer once they have
/// sent it.
const MAX_DRAINED_LEN: usize = 1 << 20;

/// Declares the routes.
pub(super) fn routes(node: Option<Arc<Api>>) -> Table {
    let routes = [
        Route::get("/export", Need::READ, Kind::Copy)
            .does("sends a consistent copy of a database")
            .required("name", "the database")
            .returns(Content::Database)
            .to(export),
        Route::post("/import", Need::WRITE, Kind::Copy)
            .does("replaces a database with the body")
            .required("name", "the database")
            .optional(
                "restore",
                "the database's permissions, as `public` or `MODE:UID:GID`. Only \
                 `litefs restore` sets this",
            )
            .takes(Content::Database)
            .relayed()
            .to(import),
    ];
    Table::new(node, routes)
}

#[derive(Deserialize)]
struct DbQuery {
    name: Option<String>,
    restore: Option<String>,
}

impl DbQuery {
    fn db(self) -> Result<DbName, NodeError> {
        Ok(required(self.name, "name")?.parse()?)
    }
}

async fn export(
    State(node): State<Arc<Api>>,
    Query(query): Query<DbQuery>,
) -> Result<Response, NodeError> {
    let db = query.db()?;
    let export = blocking(move || node.export(&db)).await?;
    Ok(stream_out(export, SQLITE))
}

async fn import(
    State(node): State<Arc<Api>>,
    Query(query): Query<DbQuery>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, NodeError> {
    let path = uri.path_and_query().map_or("/import", |path| path.as_str());
    match node.primary_url() {
        Some(url) if !headers.contains_key(RELAYED) => {
            relay_with(&node.ports.dialer, &url, path, body).await
        }
        _ => import_here(node, query, &headers, body).await,
    }
}

async fn import_here(
    node: Arc<Api>,
    query: DbQuery,
    headers: &HeaderMap,
    body: Body,
) -> Result<Response, NodeError> {
    let mut body = body.into_data_stream();
    // A client that expects `100 Continue` sends nothing before the first look at its body.
    let mut is_sending = !headers.contains_key(header::EXPECT);
    let imported = import_from(node, query, &mut body, &mut is_sending).await;
    if imported.is_err() && is_sending {
        // A client that is still sending would see a closed connection instead of the reason.
        let rest = async {
            let mut left = MAX_DRAINED_LEN;
            while let (Some(Ok(chunk)), true) = (body.next().await, left > 0) {
                left = left.saturating_sub(chunk.len());
            }
        };
        // Slower than this, it does not get the reason.
        let _ = tokio::time::timeout(DRAIN, rest).await;
    }
    Ok(Json(imported?).into_response())
}

async fn import_from(
    node: Arc<Api>,
    query: DbQuery,
    body: &mut BodyDataStream,
    is_sending: &mut bool,
) -> Result<Value, NodeError> {
    let restore = query.restore.as_deref().map(parse_privacy);
    let (restore, db) = (restore.transpose()?, query.db()?);
    let (chunks_in, chunks) = mpsc::channel(CHUNKS);
    // The first look at the body asks the client for it, so it waits until it is wanted.
    let (wanted, is_wanted) = oneshot::channel();
    let importing = blocking(move || {
        let mut bytes = ChunkReader {
            chunks,
            chunk: Bytes::new(),
            is_complete: false,
            wanted: Some(wanted),
        };
        let Some(private) = restore else {
            return node.import(&db, &mut bytes).map(|pos| pos_json(&pos));
        };
        let (pos, undo) = node.import_restored(&db, &mut bytes, private)?;
        let mut json = pos_json(&pos);
        json["undoTxid"] = json!(undo.map(|txid| txid.to_string()));
        Ok(json)
    });
    let feeding = async move {
        if is_wanted.await.is_err() {
            return;
        }
        *is_sending = true;
        let mut body = pin!(body.take_until(chunks_in.closed()));
        while let Some(chunk) = body.next().await {
            let chunk = chunk.map(Some).map_err(io::Error::other);
            if chunks_in.send(chunk).await.is_err() {
                return;
            }
        }
        let _ = chunks_in.send(Ok(None)).await;
    };
    let (result, ()) = tokio::join!(importing, feeding);
    result
}

/// Reads a request body on a blocking thread. A body that breaks off is an error, never a short
/// file.
struct ChunkReader {
    chunks: mpsc::Receiver<io::Result<Option<Bytes>>>,
    chunk: Bytes,
    is_complete: bool,
    wanted: Option<oneshot::Sender<()>>,
}

impl Read for ChunkReader {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if let Some(wanted) = self.wanted.take() {
            // A request that is gone shows below.
            let _ = wanted.send(());
        }
        while self.chunk.is_empty() && !self.is_complete {
            match self.chunks.blocking_recv() {
                Some(Ok(Some(chunk))) => self.chunk = chunk,
                Some(Ok(None)) => self.is_complete = true,
                Some(Err(e)) => return Err(e),
                None => return Err(io::ErrorKind::UnexpectedEof.into()),
            }
        }
        let n = buf.len().min(self.chunk.len());
        buf[..n].copy_from_slice(&self.chunk.split_to(n));
        Ok(n)
    }
}
