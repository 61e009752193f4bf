//! The settings that all nodes of a run share.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use super::{PORT, RELAY_PORT};
use crate::durability::Durability;
use crate::options::Options;
use crate::store;
use crate::workload::{self, Workloads};

/// A node under a quota of CPU asks for a longer lease, and a failover waits for its end.
const SMALL_ALLOWANCE: Duration = Duration::from_secs(5);

/// A large report follows each failover, and all responses wait until it is confirmed.
const REPORT_ALLOWANCE: Duration = Duration::from_secs(5);

/// The program under test, and how it is started.
#[derive(Debug, Clone)]
pub(crate) struct Daemon {
    pub(crate) litefs: PathBuf,
    /// Another version of it, which nodes can change to.
    pub(crate) other: Option<PathBuf>,
    pub(crate) debug: bool,
    /// A rule that daemons do not keep, if they are built so.
    pub(crate) mutant: Option<String>,
    /// The value of `lease.ttl`, if the key is set.
    pub(crate) lease_ttl: Option<String>,
    /// The S3 server of its backup, once that runs.
    pub(crate) store: Option<SocketAddr>,
}

/// What all nodes of a run have in common.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    pub(crate) daemon: Daemon,
    pub(crate) dir: PathBuf,
    pub(crate) nodes: usize,
    pub(crate) durability: Durability,
    pub(crate) workload: Workloads,
    pub(crate) seed: u64,
    pub(crate) pace_ms: u64,
    /// Nodes reach each other through relays, which can be slow.
    pub(crate) has_relays: bool,
    /// Wall clocks can be set.
    pub(crate) fake_clocks: bool,
    /// Syncs can be slow.
    pub(crate) has_slow_disks: bool,
    pub(crate) options: Options,
}

impl Settings {
    /// Returns the file from which the relays take the cluster's secrets.
    pub(crate) fn relays_secret_file(&self) -> PathBuf {
        self.dir.join("relays.secret")
    }

    /// Returns what distance, reports and small machines may add to a failover and the next commit.
    pub(crate) fn allowance(&self) -> Duration {
        let largest = if self.is_large() {
            workload::most_mib() << 20
        } else {
            0
        };
        let largest = usize::try_from(largest).unwrap_or(0);
        let distance = self.options.distance.as_ref();
        let for_distance = distance.map_or(Duration::ZERO, |distance| distance.allowance(largest));
        let has_reports = self.workload.has(&workload::shop::LARGE_REPORTS);
        for_distance
            + REPORT_ALLOWANCE * u32::from(has_reports)
            + SMALL_ALLOWANCE * u32::from(self.options.is_small)
    }

    /// Returns whether the run has the drill. It needs S3, rows, and a cluster that keeps them.
    pub(crate) fn has_drill(&self) -> bool {
        self.options.has_s3
            && self.durability.keeps_acknowledged(self.workload.is_http())
            && !self.workload.names().is_empty()
    }

    /// Returns the value of `proxy.db`: the databases whose writes a client reads on every node.
    pub(super) fn proxy_db(&self) -> String {
        let first = self.workload.names().into_iter().next();
        let only = first.filter(|_| !self.workload.has(&workload::shop::UPLOADS));
        only.unwrap_or_else(|| "**".to_owned())
    }

    /// Returns whether transactions have megabytes.
    pub(crate) fn is_large(&self) -> bool {
        self.workload.to_string().contains("large")
    }

    /// Returns the directory of the backup. All nodes share it, and it is on no node's disk.
    pub(crate) fn backup_dir(&self) -> PathBuf {
        self.dir.join("backup")
    }

    /// Returns the path of the database of which each tenant gets a copy.
    pub(crate) fn template(&self) -> PathBuf {
        self.dir.join("template.db")
    }

    /// Returns the URL of the backup, with `suffix` at the end of its path.
    pub(crate) fn backup_url(&self, suffix: &str) -> String {
        match self.daemon.store {
            Some(address) => store::url(address, &format!("app{suffix}")),
            None => format!("file://{}{suffix}", self.backup_dir().display()),
        }
    }

    /// Where nodes reach each other.
    pub(super) fn port(&self) -> u16 {
        if self.has_relays { RELAY_PORT } else { PORT }
    }
}
