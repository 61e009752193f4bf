//! The responses of `/v1/lost`: the diverged transactions that a node has kept.

use serde::{Deserialize, Serialize};

use crate::files::KeptFiles;
use litefs_ranges::diverged_entry::Entry;

/// One entry.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Summary {
    /// What is known of it.
    #[serde(flatten)]
    pub entry: Entry,
    /// Where it is on the node.
    pub path: String,
    /// What it takes on disk.
    pub disk_bytes: u64,
    /// What is wrong with it, in words.
    pub problem: Option<String>,
}

/// Answer of `GET /v1/lost`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Listing {
    /// Oldest first.
    pub lost: Vec<Summary>,
    /// The files that were moved aside, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<KeptFiles>,
}

/// Some transactions that were captured as one.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RangeSummary {
    /// First transaction, 16 hex digits.
    pub first: String,
    /// Last transaction.
    pub last: String,
    /// How many.
    pub tx_count: u64,
    /// Epoch in which they were committed; zero if that is not known.
    pub epoch: u64,
    /// When the last was captured, milliseconds since 1970.
    pub when_ms: i64,
    /// Pages that they changed.
    pub pages: u32,
    /// Pages of the database afterwards.
    pub page_count: u32,
    /// Length of their LTX file.
    pub bytes: u64,
}

/// Answer of `GET /v1/lost/ID`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Detail {
    /// What `GET /v1/lost` says of it.
    #[serde(flatten)]
    pub summary: Summary,
    /// What was lost, oldest first, as far as the log had it. The first may begin before the
    /// histories part.
    pub records: Vec<RangeSummary>,
    /// Pages in which the database is another now, if that was asked for and can be told.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub differing_pages: Option<Vec<u32>>,
}
