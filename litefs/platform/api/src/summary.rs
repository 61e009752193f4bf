//! The parts of `GET /v1/status?detail=summary`, which the dashboard asks for every two seconds.
//!
//! A whole status has a copy of each database for each node. A summary is the same status, made of
//! a few databases: the primary chooses them, and then each node reports only those.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// The primary's choice: the response of `GET /v1/status?choice=true`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Choice {
    /// The chosen databases. `None` stands for all.
    pub pick: Option<Pick>,
    /// The counts of all databases.
    pub counts: DbCounts,
}

/// How many databases there are.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DbCounts {
    /// All.
    pub all: usize,
    /// Those whose name contains the query's `db`.
    pub matching: usize,
    /// Those with commits that a connected replica has not acknowledged.
    pub behind: usize,
    /// The size of all. Version 0.6.0 does not tell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
}

/// Some databases, by the CRC-32 of their names, which keeps a query short. A collision only adds
/// a database.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pick(BTreeSet<u32>);

impl Pick {
    /// Picks these databases.
    pub fn of<'a>(names: impl IntoIterator<Item = &'a str>) -> Pick {
        let hashes = names.into_iter().map(|it| crc32fast::hash(it.as_bytes()));
        Pick(hashes.collect())
    }

    /// Returns whether a database is picked.
    #[must_use]
    pub fn has(&self, name: &str) -> bool {
        self.0.contains(&crc32fast::hash(name.as_bytes()))
    }
}

/// What a node has counted since its start. The dashboard draws their differences.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Counters {
    /// Transactions that programs committed on it.
    pub commit_count: u64,
    /// Bytes that it queued on replication streams.
    pub sent_bytes: u64,
    /// Commits that waited for other nodes.
    pub wait_count: u64,
    /// The sum of those waits, in microseconds.
    pub wait_us: u64,
    /// Responses of its proxy to clients. Health checks do not count.
    pub request_count: u64,
    /// Those with a status of 500 or more.
    pub error_count: u64,
    /// Those with a status below 400.
    pub success_count: u64,
    /// Those that another node made.
    pub forwarded_count: u64,
    /// The sum of the times until they began, in microseconds.
    pub request_us: u64,
}

/// A node's counters at a moment in the past.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Reading {
    /// How long ago that was, in milliseconds.
    pub ms_ago: u64,
    /// Its lag, if it was a replica that knew it.
    pub lag_ms: Option<u64>,
    /// The longest round trip to a replica, if it was the primary.
    pub trip_ms: Option<u64>,
    /// The node's counters at that time.
    pub counters: Counters,
}

/// Returns whether a database's name contains `text`, in any letter case.
#[must_use]
pub fn is_match(name: &str, text: &str) -> bool {
    text.is_empty() || name.to_lowercase().contains(&text.to_lowercase())
}
