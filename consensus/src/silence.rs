//! When a leader that no majority answers stops its heartbeats.
//!
//! Heartbeats renew the followers' promises. A leader that is heard, and hears nobody, would so
//! prevent every election. But a leader that was only stalled needs a heartbeat to get its lease
//! back in the same epoch. So it tries for a few heartbeats, and then is silent half of the time:
//!
//! ```text
//! lease ends
//!   ├─ GRACE ─┼──── silent: others can elect ────┼──── heartbeats ────┼──── silent ──── …
//! ```
//! The time counts only while this process runs. openraft's `quorum_loss_probe_interval` counts
//! from the last answer, so a leader that wakes from a stall would be silent at once.
//!
//! No lease rests on this module: it decides how soon there is a leader, not which node may act.

use std::sync::atomic::Ordering;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::type_config::TypeConfigExt;
use openraft::{Instant as _, ServerState};

use crate::cluster::Cluster;
use crate::mutation::mutated;
use crate::raft::TypeConfig;
use crate::timing::Timing;

/// The heartbeats that a leader sends after it has noticed the end of its lease. Followers that
/// hear none of them are electing another leader by then.
const GRACE: u32 = 3;

/// Says whether a leader is silent that has lacked a majority for so many heartbeats.
fn is_silent(unanswered_count: u32, timing: &Timing) -> bool {
    // A promise and the longest timeout after it.
    let period = timing.election_max * 2;
    let grace = if mutated!(SilentAtOnce) { 0 } else { GRACE };
    unanswered_count
        .checked_sub(grace + 1)
        .is_some_and(|count| {
            let period_index = (timing.heartbeat * count).as_millis() / period.as_millis();
            period_index.is_multiple_of(2) && !mutated!(NeverSilent)
        })
}

impl Cluster {
    /// Switches the heartbeats off and on. Never returns.
    pub(crate) async fn pace_heartbeats(&self) {
        let inner = &self.inner;
        let (mut last_epoch, mut unanswered_count) = (None, 0u32);
        loop {
            TypeConfig::sleep(inner.timing.heartbeat).await;
            let epoch = self.unanswered_epoch();
            if epoch != last_epoch {
                (last_epoch, unanswered_count) = (epoch, 0);
            }
            unanswered_count = unanswered_count.saturating_add(epoch.is_some().into());
            // After a transfer that failed, openraft takes no proposals and does not step down.
            let term = inner.metrics.borrow_watched().current_term;
            let silent = match inner.leases.has_surrendered(term) {
                true => term,
                false if is_silent(unanswered_count, &inner.timing) => epoch.unwrap_or(0),
                false => 0,
            };
            inner.silent_epoch.store(silent, Ordering::Relaxed);
            inner.raft.runtime_config().heartbeat(silent == 0);
        }
    }

    /// Returns the epoch in which this node leads, if no majority has answered within a lease.
    fn unanswered_epoch(&self) -> Option<u64> {
        let inner = &self.inner;
        let metrics = inner.metrics.borrow_watched();
        let is_answered = metrics.membership_config.voter_ids().eq([inner.node_id])
            || (metrics.last_quorum_acked)
                .is_some_and(|acked| acked.into_inner().elapsed() < inner.timing.lease);
        (metrics.state == ServerState::Leader && !is_answered).then_some(metrics.current_term)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_tries_three_times_and_then_is_silent_long_enough_for_an_election() {
        let timing = Timing::default();
        let silent: Vec<u32> = (0..29).filter(|n| is_silent(*n, &timing)).collect();
        assert_eq!(silent, [(4..16).collect::<Vec<_>>(), vec![27, 28]].concat());
    }
}
