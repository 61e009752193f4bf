//! The release of SQLite that the programs use.
//!
//! The programs are this executable, so they have rusqlite's own SQLite. `scripts/link-suite` makes
//! an executable with another release. Each program names its release in its log.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use crate::cluster::Cluster;

const MARK: &str = "this program uses SQLite ";

/// Names the release of this process on its standard error.
pub(crate) fn announce() {
    // One write, because the programs of a machine share their log.
    let line = format!("{MARK}{}\n", rusqlite::version());
    eprint!("{line}");
}

/// Returns the releases that the programs of a run have named.
pub(crate) fn used(cluster: &Cluster) -> Result<String> {
    let logs: String = (cluster
        .ever()
        .flat_map(|node| [node.logs(), node.client_logs()]))
    .collect();
    let named = logs.lines().filter_map(|line| line.split_once(MARK));
    let releases = BTreeSet::from_iter(named.map(|(_, release)| release));
    ensure!(!releases.is_empty(), "no program has named its SQLite");
    Ok(Vec::from_iter(releases).join(", "))
}
