//! The bodies of `POST /v1/verify` and `POST /v1/pages`.

use serde::{Deserialize, Serialize};

/// The response of `POST /v1/verify`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Verified {
    /// By name.
    pub databases: Vec<VerifiedDb>,
    /// The replicated files, if the node has any and all databases were asked for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<crate::files::VerifiedFiles>,
}

/// The result for one database.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VerifiedDb {
    /// Its path in the mount.
    pub name: String,
    /// Pages that it has.
    pub page_count: u32,
    /// Damaged pages that were restored during the request.
    pub healed_count: u64,
    /// Pages that are still damaged.
    pub damaged_count: u64,
    /// Pages whose first byte is inverted on all nodes, as by litefs 0.5.0 beside SQLite 3.55.
    #[serde(default)]
    pub inverted_count: u64,
    /// Why some pages were not checked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// The request and the response of `POST /v1/pages`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Exchange {
    /// Pages that are damaged on the sender.
    pub wanted: Vec<Pages<u64>>,
    /// Pages that the other node has asked for, in hexadecimal.
    pub copies: Vec<Pages<String>>,
}

/// Pages of one database, each with its checksum or its bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pages<T> {
    /// The database.
    pub name: String,
    /// By page number.
    pub pages: Vec<(u32, T)>,
}
