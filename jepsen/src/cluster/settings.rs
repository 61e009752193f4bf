//! The settings that all nodes of a run share.

use std::path::PathBuf;

use super::{PORT, RELAY_PORT};
use crate::durability::Durability;
use crate::options::Options;
use crate::workload::Workloads;

/// The program under test, and how it is started.
#[derive(Debug, Clone)]
pub(crate) struct Daemon {
    pub(crate) litefs: PathBuf,
    /// Another version of it, which nodes can change to.
    pub(crate) other: Option<PathBuf>,
    pub(crate) debug: bool,
    /// A rule that daemons do not keep, if they are built so.
    pub(crate) mutant: Option<String>,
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
    /// Nodes use TLS.
    pub(crate) has_secret: bool,
    pub(crate) options: Options,
}

impl Settings {
    /// Where nodes reach each other.
    pub(super) fn port(&self) -> u16 {
        if self.has_relays { RELAY_PORT } else { PORT }
    }
}
