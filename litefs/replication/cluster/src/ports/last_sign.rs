//! When a node last had a sign of a working primary, for the records of incidents.

use litefs_consensus::Durability;
use litefs_types::observation::{Ending, Promise, What};

use super::Ports;
use litefs_base::clock;
use litefs_base::observations::span_ms;

/// How the node's last run has ended.
#[derive(Debug, Clone, Copy)]
pub struct LastRun {
    pub ending: Ending,
    /// The last moment at which it is known to have run, by the wall clock. After a clean end it is
    /// the start of this run: that pause was intended.
    pub alive_ms: i64,
}

/// What a node knew of the former primary when it took over. It is kept until programs can write,
/// which with `quorum` may be later than the takeover, and in a later turn.
pub(crate) struct Opening {
    former: Option<String>,
    is_seen: bool,
    is_planned: bool,
    promise: Promise,
    /// The time of the last sign of that primary, by [`clock::boot_ms`].
    sign_ms: i64,
    /// The time of its newest commit by that clock, unless it has handed the role over.
    commit_ms: Option<i64>,
}

impl Ports {
    /// Returns the time of the newest commit that this node has, by its primary's clock.
    pub(crate) fn newest_commit_ms(&self) -> i64 {
        let all = self.store.all();
        (all.iter().map(|db| db.published().timestamp_ms).max()).unwrap_or(0)
    }

    /// Returns for how long this node has had no sign of a primary, if it had one in this run.
    pub fn quiet_ms(&self) -> Option<u32> {
        self.lag.quiet_ms(self.newest_commit_ms()).map(span_ms)
    }

    /// Remembers the last sign of the former primary, right before this node opens writes.
    /// `levels` has each durability that is in use.
    pub fn begin_opening(&self, is_handed: bool, levels: impl IntoIterator<Item = Durability>) {
        let promises = levels.into_iter().map(|level| match level {
            Durability::Quorum => Promise::Quorum,
            Durability::Gated => Promise::Gated,
            Durability::Async | Durability::Bounded { .. } => Promise::Nothing,
        });
        let commit_ms = self.newest_commit_ms();
        let seen_ms = self.lag.quiet_ms(commit_ms).map(span_ms);
        let alive_ms = || self.last_run.alive_ms.max(commit_ms);
        let quiet_ms = seen_ms.unwrap_or_else(|| span_ms(clock::wall_ms() - alive_ms()));
        let opening = Opening {
            // Only a fixed primary has the role already.
            former: match self.lag.has_led() || self.node.is_primary() && seen_ms.is_none() {
                true => Some(self.node.hostname.clone()),
                false => self.lag.primary_hostname(),
            },
            is_seen: seen_ms.is_some(),
            is_planned: is_handed || seen_ms.is_none() && self.last_run.ending == Ending::Clean,
            promise: promises.min().unwrap_or(Promise::Nothing),
            sign_ms: clock::boot_ms() - i64::from(quiet_ms),
            commit_ms: (commit_ms > 0 && !is_handed).then(|| self.lag.boot_ms_of(commit_ms)),
        };
        self.opening.lock().get_or_insert(opening);
    }

    /// Notes that programs can write on this node.
    pub fn observe_opening(&self, epoch: u64) {
        let Some(opening) = self.opening.lock().take() else {
            return;
        };
        let observations = &self.node.hooks.observations;
        observations.note(What::Opened {
            epoch,
            former: opening.former,
            is_planned: opening.is_planned,
            is_seen: opening.is_seen,
            is_quorum: opening.promise == Promise::Quorum,
            is_gated: opening.promise == Promise::Gated,
            quiet_ms: span_ms(clock::boot_ms() - opening.sign_ms),
        });
        observations.await_commit(opening.commit_ms);
    }
}
