//! The runs whose litefs.yml has only the keys that it needs.
//!
//! The nodes choose their durability. The checkers demand that of `gated` from clients of the proxy,
//! and that of `quorum` from all others.

use super::{BRIEFLY, Cell, cell};
use crate::durability::Durability::{Gated, Quorum};

/// The workloads in the modes WAL, DELETE, TRUNCATE and PERSIST.
const JOURNALED: &str = "set+journals";
/// The proxy's clients, on databases in the modes WAL and DELETE.
const SHOP: &str = "http+numbers";

/// The number of machines, the workload and the fault of each run.
const RUNS: [(usize, &str, &str); 30] = [
    (3, JOURNALED, "kill-primary"),
    (2, "http", "partition-primary"),
    (1, JOURNALED, "power-all"),
    (3, "unjournaled", "partition-primary"),
    (3, SHOP, BRIEFLY),
    (1, "http", "kill-all"),
    (2, JOURNALED, "power-primary"),
    (3, "http", "power-primary"),
    (1, "unjournaled", "none"),
    (3, JOURNALED, "partition-primary"),
    (2, SHOP, "kill-primary"),
    (1, JOURNALED, "kill-all"),
    (3, "http", "kill-primary"),
    (2, "unjournaled", "handoff"),
    (3, JOURNALED, "power-disk-primary"),
    (1, SHOP, "power-all"),
    (2, JOURNALED, "partition-primary"),
    (3, SHOP, "disk-lost"),
    (3, "unjournaled", "pause-primary"),
    (2, "http", "power-all"),
    (1, "set+bank", "client-kill"),
    (3, "register+append", "suspend-primary"),
    (2, "http", "rolling"),
    (3, "http", "oneway-from-primary"),
    (2, "set+bank", "kill-one"),
    (1, "http", "rolling"),
    (3, "unjournaled", "handoff"),
    (3, SHOP, "power-all"),
    (2, "unjournaled", "partition-primary"),
    (3, JOURNALED, "rolling"),
];

pub(super) fn cells() -> impl Iterator<Item = Cell> + Clone {
    RUNS.into_iter().map(|(node_count, workload, fault)| {
        let durability = if workload.starts_with("http") {
            Gated
        } else {
            Quorum
        };
        Cell {
            node_count: Some(node_count),
            ..cell(workload, fault, durability)
        }
    })
}
