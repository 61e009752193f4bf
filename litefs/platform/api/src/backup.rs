//! The parameters and responses of backups, restores and branches.

use litefs_backup::store::Entry;
use litefs_backup::writer::Health;
use litefs_backup::{Private, Target};
use serde::{Deserialize, Serialize};

use litefs_rpc::error::NodeError;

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

/// Reads that parameter.
pub fn parse_privacy(text: &str) -> Result<Option<Private>, NodeError> {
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

/// The response of `GET /v1/backup/files`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Listing {
    /// By name.
    pub files: Vec<Entry>,
}
