//! Describes replicated files in the responses of the API.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The replicated files of one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct FilesStatus {
    /// Whether it replicates files.
    pub is_on: bool,
    /// Why its section `files` is not in force, or why it needs one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refusal: Option<String>,
    /// The number of files, directories and links.
    pub count: u64,
    /// The bytes of all files.
    pub bytes: u64,
    /// Whether it may still have files from before the section that no other node has.
    pub is_joining: bool,
    /// Some paths that only it has, each with the cause.
    pub unstored: BTreeMap<String, String>,
    /// Some paths that it lacks, each with the cause. `.` stands for all.
    pub unplaced: BTreeMap<String, String>,
    /// Whether it has moved files aside.
    pub has_kept: bool,
    /// The ids of the replicas that have told it the same. A follower cannot be asked.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub kept_on: Vec<String>,
    /// Its volume, unless that has no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub room: Option<litefs_base::room::Room>,
}

/// Files that a node has moved aside together, because they differed from the cluster's.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KeptFiles {
    /// Begins with `files-`.
    pub id: String,
    /// When the first was moved, in milliseconds since 1970.
    pub when_ms: i64,
    /// The directory on the node. Each file has its path in the mount below it.
    pub path: String,
    /// How many there are.
    pub count: u64,
    /// Their bytes.
    pub bytes: u64,
    /// The paths of the first few.
    pub some: Vec<String>,
}

/// The result of a check of all files.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VerifiedFiles {
    /// The number of names that were compared.
    pub count: u64,
    /// The paths that differed, and are placed again.
    pub differing: Vec<String>,
    /// Why some were not checked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}
