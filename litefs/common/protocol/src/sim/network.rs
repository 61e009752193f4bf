//! The state of the network between the machines.

use std::collections::BTreeSet;
use std::ops::Range;

use litefs_consensus::Timing;

use super::distance::Wires;
use super::world::{MACHINE, Us};

/// The faults of requests and streams.
#[derive(Debug)]
pub(crate) struct Network {
    /// Pairs of machines between which nothing comes through.
    pub(crate) cut: BTreeSet<(u64, u64)>,
    /// Pairs of machines between which streams stand still, in this direction; nothing is lost.
    pub(crate) frozen: BTreeSet<(u64, u64)>,
    /// Machines that refuse connections, and are not silent, when they are down or cut off.
    pub(crate) refusing: BTreeSet<u64>,
    pub(crate) delay: Range<Us>,
    pub(crate) wires: Wires,
    /// The times of the shortest lease, which follows the distance.
    pub(crate) timing: Timing,
    /// Whether nodes ask for longer leases too.
    pub(crate) has_many_leases: bool,
    pub(crate) lose_percent: u32,
    /// How often a stream may stall before it breaks.
    pub(crate) stalls: u32,
    pub(crate) double_percent: u32,
    /// One in how many times the log does not reach back to where a replica is.
    pub(crate) short_logs: u64,
    /// A stream compacts one in so many of its transfers.
    pub(crate) compactions: u64,
}

impl Network {
    pub(super) fn new(seed: u64) -> Network {
        Network {
            cut: BTreeSet::new(),
            frozen: BTreeSet::new(),
            refusing: (0..MACHINE).filter(|no| no % 2 == seed % 2).collect(),
            delay: 100..1_000,
            wires: Wires::new(),
            timing: Timing::default(),
            has_many_leases: false,
            lose_percent: 0,
            stalls: 200,
            double_percent: 0,
            short_logs: 25,
            compactions: 10,
        }
    }
}
