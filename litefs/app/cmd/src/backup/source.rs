//! Where a command reads a backup: in the store itself, or through a node that has the credentials.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context as _;
use bytes::Bytes;
use hyper::StatusCode;
use litefs_backup::store::{Entry, Files};
use litefs_backup::{Error, Location};
use serde::de::DeserializeOwned;
use tokio::runtime::Runtime;

use crate::local_cluster::{BACKUP_HINT, LocalCluster};
use crate::{NodeArgs, block_on, runtime};
use litefs_api::backup::{BackedUp, BackupLocation, Listing, MAX_READ_LEN};
use litefs_base::{DbName, chain};
use litefs_net::read_body;
use litefs_rpc::client::{Client, ClientError, path_with_queries};
use litefs_rpc::error::BACKUP_REMEDY;
use litefs_security::encryption::Keys;

/// The flags that say where the backup is.
#[derive(Debug, clap::Args)]
pub(crate) struct SourceArgs {
    #[command(flatten)]
    pub(crate) node: NodeArgs,
    /// Read this backup without a node: s3://BUCKET/PATH or file:///DIRECTORY, as in backup.url.
    /// Credentials come from the environment.
    #[arg(long, value_name = "URL")]
    pub(crate) from: Option<String>,
    /// The keys of an encrypted backup, as in data.encryption-key-file.
    #[arg(long, value_name = "FILE", requires = "from")]
    key_file: Option<PathBuf>,
}

/// A backup that is open.
pub(crate) struct Source {
    pub(crate) url: String,
    pub(crate) files: Arc<dyn Files>,
    /// Why the cluster's newest commits were not uploaded first.
    pub(crate) upload_failure: Option<String>,
}

/// The upload that a command requests before it reads the backup.
#[derive(Debug, Clone, Copy)]
pub(crate) enum First<'a> {
    Nothing,
    One(&'a DbName),
    All,
}

impl SourceArgs {
    /// Returns the flags for the backup of a node's cluster.
    pub(crate) fn of_node(node: NodeArgs) -> SourceArgs {
        SourceArgs {
            node,
            from: None,
            key_file: None,
        }
    }

    /// Opens the backup.
    pub(crate) fn open(&self, first: First<'_>) -> anyhow::Result<Source> {
        if let Some(url) = &self.from {
            // Not by clap, which would print a URL with a secret in it.
            let location: Location = url.parse().map_err(anyhow::Error::msg).context("--from")?;
            let read = |path: &PathBuf| {
                Keys::read(path).with_context(|| format!("read {}", path.display()))
            };
            let keys = self
                .key_file
                .as_ref()
                .map(read)
                .transpose()?
                .unwrap_or_default();
            let store = litefs_backup::store::open(&location, false)
                .with_context(|| location.to_string())?;
            return Ok(Source {
                url: location.to_string(),
                files: litefs_backup::store::with_keys(store, None, keys.all()),
                upload_failure: None,
            });
        }
        let (client, runtime) = (crate::member::client(self.node.url.clone()), runtime()?);
        let place: BackupLocation = match runtime.block_on(client.get_json("/v1/backup")) {
            Err(error @ ClientError::Connect { .. }) => {
                return Err(error)
                    .context("no node responds; --from URL reads a backup without one");
            }
            place => place.map_err(|error| with_dev_hint(&self.node, in_its_words(error)))?,
        };
        // The backup is of use also without a primary, or with a token that may only read.
        let path = match first {
            First::Nothing => None,
            First::One(db) => Some(path_with_queries(
                "/v1/backup/now",
                &[("name", db.as_str())],
            )),
            First::All => Some("/v1/backup/now".to_owned()),
        };
        let upload_failure = path.and_then(|path| {
            let upload = async {
                tokio::time::timeout(UPLOAD_WAIT, client.post_json::<BackedUp>(&path)).await
            };
            match runtime.block_on(upload) {
                Ok(Err(ClientError::Status {
                    status: StatusCode::NOT_FOUND,
                    ..
                })) => None,
                Ok(uploaded) => uploaded
                    .err()
                    .map(|error| format!("{:#}", in_its_words(error))),
                Err(_) => Some("their upload is not finished".to_owned()),
            }
        });
        let files = ThroughNode {
            has_s3_layout: place.has_s3_layout,
            client,
            runtime,
        };
        Ok(Source {
            url: place.url,
            files: Arc::new(files),
            upload_failure,
        })
    }
}

/// How long a command waits for the upload of the newest commits before it reads the backup.
const UPLOAD_WAIT: std::time::Duration = std::time::Duration::from_secs(10);

/// Sends a POST to a node, and returns its response or its refusal.
pub(crate) fn post<T: DeserializeOwned>(
    node: &NodeArgs,
    path: &str,
    query: &[(&str, &str)],
) -> anyhow::Result<T> {
    let (client, path) = (
        crate::member::client(node.url.clone()),
        path_with_queries(path, query),
    );
    block_on(async { client.post_large_json(&path).await.map_err(in_its_words) })
        .map_err(|error| with_dev_hint(node, error))
}

/// Replaces a node's advice to add a backup to litefs.yml, if `litefs dev` would ignore that.
pub(super) fn with_dev_hint(node: &NodeArgs, error: anyhow::Error) -> anyhow::Error {
    let has_no_backup = error.to_string().contains("makes no backup");
    match has_no_backup && LocalCluster::at(&node.url).is_some() {
        true => anyhow::anyhow!("this cluster makes no backup. {BACKUP_HINT}"),
        false => error,
    }
}

/// Returns the words of a node's refusal, without the request.
fn words_of(error: &ClientError) -> Option<String> {
    let ClientError::Status { body, .. } = error else {
        return None;
    };
    let body: serde_json::Value = serde_json::from_str(body).ok()?;
    let (error, action) = (body["error"].as_str()?, body["action"].as_str()?);
    Some(match action {
        BACKUP_REMEDY => error.to_owned(),
        _ => format!("{error}; {action}"),
    })
}

fn in_its_words(error: ClientError) -> anyhow::Error {
    words_of(&error).map_or_else(|| error.into(), anyhow::Error::msg)
}

struct ThroughNode {
    client: Client,
    runtime: Runtime,
    has_s3_layout: bool,
}

fn failure(key: &str, error: &ClientError) -> Error {
    let words = words_of(error).unwrap_or_else(|| chain(error));
    match error {
        ClientError::Status { status, .. } => match *status {
            StatusCode::NOT_FOUND => Error::Missing(key.to_owned()),
            StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS => Error::Store(words),
            _ => Error::Refused(words),
        },
        _ => Error::Store(words),
    }
}

impl ThroughNode {
    async fn read_part(&self, key: &str, range: Range<u64>) -> Result<Bytes, Error> {
        let (start, end) = (range.start.to_string(), range.end.to_string());
        let query = [("key", key), ("start", &start), ("end", &end)];
        let response = self
            .client
            .get(&path_with_queries("/v1/backup/file", &query))
            .await;
        let body = read_body(response.map_err(|error| failure(key, &error))?, 2 << 20).await;
        body.map_err(|error| Error::Store(format!("read {key} through the node: {error}")))
    }
}

impl Files for ThroughNode {
    fn has_s3_layout(&self) -> bool {
        self.has_s3_layout
    }

    fn list(&self, folder: &str, after: &str) -> Result<Vec<Entry>, Error> {
        let path = path_with_queries("/v1/backup/files", &[("folder", folder), ("after", after)]);
        let listing = self
            .runtime
            .block_on(self.client.get_large_json::<Listing>(&path));
        Ok(listing.map_err(|error| failure(folder, &error))?.files)
    }

    fn read(&self, key: &str, range: Range<u64>) -> Result<Bytes, Error> {
        let mut bytes = Vec::new();
        loop {
            let start = range.start + bytes.len() as u64;
            let part = self
                .runtime
                .block_on(self.read_part(key, start..range.end))?;
            bytes.extend_from_slice(&part);
            if (part.len() as u64) < MAX_READ_LEN || start + MAX_READ_LEN >= range.end {
                return Ok(bytes.into());
            }
        }
    }
}
