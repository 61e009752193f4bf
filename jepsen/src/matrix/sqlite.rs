//! The runs for a new release of SQLite.
//!
//! litefs reads a commit while SQLite writes it if that commit must wait for another node. So each
//! run has write forwarding or `quorum`.

use super::{BRIEFLY, Cell, NEAR, Passthrough, SHOP, SMALL_SHOP, THREE, cell};
use crate::distance::Links::{Clean, Jitter};
use crate::durability::Durability::{Gated, Quorum};

/// The runs with write forwarding. Clients without the proxy meet only handoffs, as in `options`.
#[rustfmt::skip]
const FORWARDING: [Cell; 15] = [
    cell("site", "kill-primary", Gated).across(THREE, Clean),
    cell("mapped+journals", "handoff", Quorum),
    cell(SMALL_SHOP, "power-primary", Gated).across(THREE, Jitter),
    cell("site", "partition-primary", Gated).across(THREE, Jitter),
    cell("set+bank", "rolling", Quorum),
    cell(SHOP, BRIEFLY, Gated).across(NEAR, Clean),
    cell("site", "deploy", Gated).across(THREE, Clean),
    cell("register+append", "handoff", Quorum),
    cell(SHOP, "kill-primary", Gated).across(THREE, Clean),
    cell("site", "power-all", Gated).across(NEAR, Jitter),
    cell("schema+vacuum", "handoff", Quorum),
    cell(SMALL_SHOP, "pause-primary", Gated).across(NEAR, Jitter),
    cell("site", "rolling", Gated).across(THREE, Clean),
    cell("counter+unique-ids+attached", "rolling", Quorum),
    cell(SMALL_SHOP, "kill-all", Gated).across(THREE, Clean),
];

/// The (workload, fault) pairs of the runs with `quorum`, which write on the primary only.
const QUORUM: [(&str, &str); 15] = [
    ("set+bank", "kill-primary"),
    ("http", "partition-primary"),
    ("mapped+journals", "power-primary"),
    ("register+append", "pause-primary"),
    ("schema+vacuum", "kill-primary"),
    ("set+bank", "client-kill"),
    ("exclusive+mapped+journals", "kill-primary"),
    ("counter+unique-ids+attached+super-journal", "power-all"),
    ("http", "suspend-primary"),
    ("mapped+journals", "client-kill"),
    ("lockless", "handoff"),
    ("append+bank+feed", "kill-all"),
    ("set+bank", "disk-full-primary"),
    ("register+long-fork", "slow-disk-failover"),
    ("schema+vacuum", "partition-primary"),
];

/// Returns both lists in turn. Each meets both FUSE paths.
pub(super) fn cells() -> impl Iterator<Item = Cell> + Clone {
    let quorum = QUORUM.map(|(workload, fault)| cell(workload, fault, Quorum));
    let paths = [Passthrough::On, Passthrough::Off].into_iter().cycle();
    let pairs = FORWARDING.into_iter().zip(quorum).zip(paths);
    pairs.flat_map(|((forwarding, quorum), path)| {
        [(forwarding, true), (quorum, false)].map(|(cell, forwards)| Cell {
            forwarding: Some(forwards),
            passthrough: Some(path),
            ..cell
        })
    })
}
