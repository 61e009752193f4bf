//! A program that uses up the CPU quota of a small machine.

use std::time::Duration;

use anyhow::Result;

use super::{Fault, fault};
use crate::cluster::Cluster;

/// The daemon competes with so many threads.
const THREAD_COUNT: usize = 4;
/// The quota has twenty-five periods in this time.
const LOOK_AFTER: Duration = Duration::from_secs(2);

const fn busy(name: &'static str, says: &'static str) -> Fault {
    Fault {
        is_busy: true,
        ..fault(name, says).leaves_majority().gentle().quiet().long()
    }
}

/// These faults make the machines of their run small.
#[rustfmt::skip]
pub(super) const FAULTS: &[Fault] = &[
    busy("busy-primary", "four threads of a program use up the CPU quota of the primary's small machine"),
    busy("busy-all", "the same on all machines"),
];

/// Starts the program on some nodes. Returns whether each of them then used up its quota in most
/// periods.
pub(super) fn begin(cluster: &mut Cluster, indexes: &[usize]) -> Result<bool> {
    let mut before = Vec::new();
    for index in indexes {
        cluster.nodes[*index].start_busy_program()?;
        before.push(cluster.nodes[*index].usage()?.unwrap_or_default());
    }
    cluster.sleep(LOOK_AFTER)?;
    let mut is_used_up = true;
    for (index, before) in indexes.iter().zip(before) {
        let after = cluster.nodes[*index].usage()?.unwrap_or_default();
        let throttled_count = after.throttled_count - before.throttled_count;
        is_used_up &= 2 * throttled_count > after.period_count - before.period_count;
    }
    Ok(is_used_up)
}

/// Is the program: it computes until it is killed.
pub(crate) fn spin() -> ! {
    let spin = || -> ! {
        loop {
            std::hint::black_box(());
        }
    };
    for _ in 1..THREAD_COUNT {
        std::thread::spawn(spin);
    }
    spin()
}
