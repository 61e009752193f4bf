//! The routes of backups, restores and branches. The primary does the work; any node relays to it.

use std::ops::Range;
use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::{Query, Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde::Deserialize;

use crate::restores::{RestoreError, Restores};
use litefs_api::backup::{BackedUp, BackupLocation, Copied, Listing, MAX_READ_LEN, Wanted};
use litefs_backup::Target;
use litefs_base::DbName;
use litefs_rpc::client::RELAYED;
use litefs_rpc::error::{NodeError, required};
use litefs_rpc::relay::relay_with;
use litefs_rpc::routes::{Content, Form, Kind, Need, Route, Table};
use litefs_rpc::server::blocking;

const PAGE: &str = "operate/backups.md";

/// Declares the routes.
pub(super) fn routes(node: Option<Arc<Restores>>) -> Table {
    let of_state = |route: Route| {
        (route.see(PAGE).relayed().required("name", "the database"))
            .optional("txid", "the state after this transaction")
            .optional("timestamp", "the state at this time, in RFC 3339")
            .optional("history", "a history's number from `litefs backup list`")
            .of(Form::Count)
    };
    let of_primary = [
        Route::post("/v1/backup/now", Need::ADMIN, Kind::Copy)
            .does("uploads all commits now")
            .see(PAGE)
            .relayed()
            .optional("name", "only this database")
            .optional(
                "take-over",
                "set it to `true` to upload even if the backup has commits that this cluster lacks",
            )
            .of(Form::Flag)
            .to(upload),
        Route::post("/v1/backup/verify", Need::ADMIN, Kind::Copy)
            .does("tests a restore of each database, and compares checksums")
            .see(PAGE)
            .relayed()
            .optional("name", "only this database")
            .to(verify),
        of_state(Route::post("/v1/restore", Need::WRITE, Kind::Copy))
            .does("restores a database to a past state")
            .to(restore),
        of_state(Route::post("/v1/branch", Need::WRITE, Kind::Copy))
            .does("copies the current or a past state into a new database")
            .required("new", "the new database")
            .to(branch),
    ];
    let of_any = [
        Route::get("/v1/backup", Need::READ, Kind::Query)
            .does("says where the backup is")
            .to(place),
        Route::get("/v1/backup/files", Need::READ, Kind::Copy)
            .does("lists up to 1000 files in a backup folder, for `litefs restore`")
            .required("folder", "a path within the backup")
            .optional("after", "list only names that sort after this one")
            .to(list),
        Route::get("/v1/backup/file", Need::READ, Kind::Copy)
            .does("returns up to 1 MiB of a file of the backup, decrypted")
            .required("key", "a path within the backup")
            .optional("start", "the first byte")
            .of(Form::Count)
            .optional("end", "the byte after the last")
            .of(Form::Count)
            .returns(Content::Media("application/octet-stream"))
            .to(read),
    ];
    (Table::new(node.clone(), of_primary).behind(to_primary, node.clone()))
        .merge(Table::new(node, of_any))
}

async fn to_primary(State(node): State<Arc<Restores>>, request: Request, next: Next) -> Response {
    let is_new = request.method() == "POST" && !request.headers().contains_key(RELAYED);
    let Some((url, dialer)) = node.primary_elsewhere().filter(|_| is_new) else {
        return next.run(request).await;
    };
    let path = request.uri().path_and_query().map_or("/", |p| p.as_str());
    let relayed = relay_with(&dialer, &url, path, Body::empty()).await;
    relayed.unwrap_or_else(NodeError::into_response)
}

/// The parameters of all these routes. An unknown one is refused: a misspelt `txid` must not
/// restore the newest state.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
struct Parameters {
    name: Option<String>,
    new: Option<String>,
    txid: Option<String>,
    timestamp: Option<String>,
    history: Option<u32>,
    take_over: Option<bool>,
    folder: Option<String>,
    after: Option<String>,
    key: Option<String>,
    start: Option<u64>,
    end: Option<u64>,
}

/// Reads a database's name or a key. Neither may lead out of its directory.
fn path(value: Option<&String>, name: &'static str) -> Result<DbName, NodeError> {
    Ok(required(value.cloned(), name)?.parse()?)
}

/// The node's credentials may reach other files below the URL. Those are not served.
fn check_is_of_backup(name: &'static str, is_of_backup: bool) -> Result<(), NodeError> {
    let why = "it is no part of a backup".to_owned();
    is_of_backup
        .then_some(())
        .ok_or(NodeError::BadParameter { name, why })
}

impl Parameters {
    fn only(&self) -> Result<Option<DbName>, NodeError> {
        Ok(self.name.as_deref().map(str::parse).transpose()?)
    }

    fn wanted(&self) -> Result<Wanted, NodeError> {
        let (target, history) = (self.target()?, self.history);
        Ok(Wanted { target, history })
    }

    fn target(&self) -> Result<Target, NodeError> {
        let bad = |name| move |why| NodeError::BadParameter { name, why };
        match (&self.txid, &self.timestamp) {
            (None, None) => Ok(Target::Newest),
            (Some(txid), None) => litefs_backup::parse_txid(txid)
                .map(Target::Txid)
                .map_err(bad("txid")),
            (None, Some(time)) => litefs_backup::Moment::parse(time, litefs_base::clock::wall_ms())
                .map(|moment| Target::Time(moment.ms))
                .map_err(bad("timestamp")),
            _ => Err(bad("txid")("give it or `timestamp`, not both".to_owned())),
        }
    }

    fn range(&self) -> Result<Range<u64>, NodeError> {
        let start = self.start.unwrap_or(0);
        let end = self
            .end
            .unwrap_or(u64::MAX)
            .min(start.saturating_add(MAX_READ_LEN));
        match start < end && start < 1 << 60 {
            true => Ok(start..end),
            false => Err(NodeError::BadParameter {
                name: "start",
                why: "it must be before `end`".to_owned(),
            }),
        }
    }
}

type Reply<T> = Result<Json<T>, NodeError>;

/// Does the work of a request on a thread that may block.
async fn run<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, RestoreError> + Send + 'static,
) -> Result<T, NodeError> {
    blocking(|| Ok(work()?)).await
}

async fn upload(
    State(node): State<Arc<Restores>>,
    Query(query): Query<Parameters>,
) -> Reply<BackedUp> {
    let takes_over = query.take_over == Some(true);
    run(move || node.upload(query.only()?.as_ref(), takes_over).map(Json)).await
}

async fn verify(
    State(node): State<Arc<Restores>>,
    Query(query): Query<Parameters>,
) -> Reply<BackedUp> {
    run(move || node.verify(query.only()?.as_ref()).map(Json)).await
}

async fn restore(
    State(node): State<Arc<Restores>>,
    Query(query): Query<Parameters>,
) -> Reply<Copied> {
    let (name, wanted) = (path(query.name.as_ref(), "name")?, query.wanted()?);
    run(move || node.restore(&name, wanted).map(Json)).await
}

async fn branch(
    State(node): State<Arc<Restores>>,
    Query(query): Query<Parameters>,
) -> Reply<Copied> {
    let (name, new) = (
        path(query.name.as_ref(), "name")?,
        path(query.new.as_ref(), "new")?,
    );
    run(move || node.branch(&name, &new, query.wanted()?).map(Json)).await
}

async fn place(State(node): State<Arc<Restores>>) -> Reply<BackupLocation> {
    let (url, files) = node.files()?;
    let has_s3_layout = files.has_s3_layout();
    Ok(Json(BackupLocation { url, has_s3_layout }))
}

async fn list(
    State(node): State<Arc<Restores>>,
    Query(query): Query<Parameters>,
) -> Reply<Listing> {
    let (folder, after) = (
        path(query.folder.as_ref(), "folder")?,
        query.after.unwrap_or_default(),
    );
    check_is_of_backup("folder", litefs_backup::is_backup_folder(folder.as_str()))?;
    let files = run(move || Ok(node.files()?.1.list(folder.as_str(), &after)?)).await?;
    Ok(Json(Listing { files }))
}

async fn read(
    State(node): State<Arc<Restores>>,
    Query(query): Query<Parameters>,
) -> Result<Bytes, NodeError> {
    let (key, range) = (path(query.key.as_ref(), "key")?, query.range()?);
    check_is_of_backup("key", litefs_backup::is_backup_key(key.as_str()))?;
    run(move || Ok(node.files()?.1.read(key.as_str(), range)?)).await
}
