//! The routes of backups, restores and branches. The primary does the work; any node relays to it.

use std::ops::Range;
use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::{Query, Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use litefs_backup::store::{Entry, Files};
use litefs_backup::writer::Health;
use litefs_backup::{Private, Target};
use serde::{Deserialize, Serialize};

use super::client::RELAYED;
use super::cluster::relay_with;
use super::error::{NodeError, required};
use super::routes::{Content, Form, Kind, Need, Route, Table};
use super::server::blocking;
use litefs_base::DbName;
use litefs_net::Dialer;

const PAGE: &str = "operate/backups.md";
/// One request reads at most so many bytes of a backup's file.
pub const MAX_READ_LEN: u64 = 1 << 20;

/// The backup as its primary sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupStatus {
    /// Where it is.
    pub url: String,
    /// Whether new files are encrypted.
    pub is_encrypted: bool,
    /// How long it has had its problem, in milliseconds.
    pub problem_for_ms: Option<u64>,
    /// How it is doing.
    #[serde(flatten)]
    pub health: Health,
}

/// The response of `GET /v1/backup`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupLocation {
    /// Where the backup is.
    pub url: String,
    /// Whether its folders are named as on S3.
    pub has_s3_layout: bool,
}

/// The response of `POST /v1/backup/now` and `/v1/backup/verify`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BackedUp {
    /// By name.
    pub databases: Vec<BackedUpDb>,
}

/// One database in a backup.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BackedUpDb {
    /// Its path in the mount.
    pub name: String,
    /// The position at which its backup ends.
    pub pos: Option<String>,
    /// Why it could not be restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// The response of `POST /v1/restore` and `/v1/branch`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Copied {
    /// The TXID of the state that was copied.
    pub txid: String,
    /// When that was committed.
    pub timestamp: String,
    /// Its length.
    pub bytes: u64,
    /// `log` or `backup`.
    pub source: String,
    /// Whether the cluster had since replaced the state's last commits by others.
    pub is_diverged: bool,
    /// Of a restore: the TXID before it, if the database existed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undo_txid: Option<String>,
    /// Of a restore: replicated files exist in the cluster or the backup, and were not restored.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub left_files: bool,
}

/// The state that a restore or a branch is asked for.
#[derive(Debug, Clone, Copy)]
pub struct Wanted {
    /// Its place in a history.
    pub target: Target,
    /// The number of that history in the backup, unless it is the cluster's own.
    pub history: Option<u32>,
}

/// Returns the parameter `restore` of an import.
#[must_use]
pub fn show_privacy(private: Option<Private>) -> String {
    let show = |Private { mode, owner }| format!("{mode:o}:{}:{}", owner.0, owner.1);
    private.map_or_else(|| "public".to_owned(), show)
}

pub(super) fn parse_privacy(text: &str) -> Result<Option<Private>, NodeError> {
    let parse = || {
        let (mode, owner) = text.split_once(':')?;
        let (uid, gid) = owner.split_once(':')?;
        Some(Private {
            mode: (u32::from_str_radix(mode, 8).ok()).filter(|mode| mode & !0o773 == 0)?,
            owner: (uid.parse().ok()?, gid.parse().ok()?),
        })
    };
    match parse() {
        None if text != "public" => Err(NodeError::BadParameter {
            name: "restore",
            why: "write `public`, or a private mode and its owner, such as 600:1000:1000"
                .to_owned(),
        }),
        private => Ok(private),
    }
}

/// What the routes need of the node. Its functions block.
pub trait BackupApi: Send + Sync + 'static {
    /// Returns the address of the primary if that is another node, and the way to it. Does not
    /// block.
    fn primary_elsewhere(&self) -> Option<(String, Dialer)>;

    /// Returns the URL and the files of the backup.
    ///
    /// # Errors
    /// There is no backup.
    fn files(&self) -> Result<(String, Arc<dyn Files>), NodeError>;

    /// Uploads one database or all.
    ///
    /// # Errors
    /// The upload fails.
    fn upload(&self, name: Option<&DbName>, takes_over: bool) -> Result<BackedUp, NodeError>;

    /// Uploads and restores one database or all, and compares checksums.
    ///
    /// # Errors
    /// The upload fails.
    fn verify(&self, name: Option<&DbName>) -> Result<BackedUp, NodeError>;

    /// Replaces a database by one of its states, in one transaction.
    ///
    /// # Errors
    /// The state is not kept, or the database cannot be written. Nothing has changed then.
    fn restore(&self, name: &DbName, wanted: Wanted) -> Result<Copied, NodeError>;

    /// Makes a new database of a state.
    ///
    /// # Errors
    /// The state is not kept, or the name is taken.
    fn branch(&self, name: &DbName, new: &DbName, wanted: Wanted) -> Result<Copied, NodeError>;
}

type Node = Arc<dyn BackupApi>;

/// Declares the routes.
pub fn routes(node: Option<Node>) -> Table {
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

async fn to_primary(State(node): State<Node>, request: Request, next: Next) -> Response {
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

async fn upload(State(node): State<Node>, Query(query): Query<Parameters>) -> Reply<BackedUp> {
    let takes_over = query.take_over == Some(true);
    blocking(move || node.upload(query.only()?.as_ref(), takes_over).map(Json)).await
}

async fn verify(State(node): State<Node>, Query(query): Query<Parameters>) -> Reply<BackedUp> {
    blocking(move || node.verify(query.only()?.as_ref()).map(Json)).await
}

async fn restore(State(node): State<Node>, Query(query): Query<Parameters>) -> Reply<Copied> {
    let (name, wanted) = (path(query.name.as_ref(), "name")?, query.wanted()?);
    blocking(move || node.restore(&name, wanted).map(Json)).await
}

async fn branch(State(node): State<Node>, Query(query): Query<Parameters>) -> Reply<Copied> {
    let (name, new) = (
        path(query.name.as_ref(), "name")?,
        path(query.new.as_ref(), "new")?,
    );
    blocking(move || node.branch(&name, &new, query.wanted()?).map(Json)).await
}

async fn place(State(node): State<Node>) -> Reply<BackupLocation> {
    let (url, files) = node.files()?;
    let has_s3_layout = files.has_s3_layout();
    Ok(Json(BackupLocation { url, has_s3_layout }))
}

/// The response of `GET /v1/backup/files`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Listing {
    /// By name.
    pub files: Vec<Entry>,
}

async fn list(State(node): State<Node>, Query(query): Query<Parameters>) -> Reply<Listing> {
    let (folder, after) = (
        path(query.folder.as_ref(), "folder")?,
        query.after.unwrap_or_default(),
    );
    check_is_of_backup("folder", litefs_backup::is_backup_folder(folder.as_str()))?;
    let files = blocking(move || Ok(node.files()?.1.list(folder.as_str(), &after)?)).await?;
    Ok(Json(Listing { files }))
}

async fn read(
    State(node): State<Node>,
    Query(query): Query<Parameters>,
) -> Result<Bytes, NodeError> {
    let (key, range) = (path(query.key.as_ref(), "key")?, query.range()?);
    check_is_of_backup("key", litefs_backup::is_backup_key(key.as_str()))?;
    blocking(move || Ok(node.files()?.1.read(key.as_str(), range)?)).await
}
