//! The thread that ends the primary's role with its lease, and the thread that works for it.
//!
//! INV-ELECT-2: the thread `lease` ends the role when the lease ends. It waits only for the clock.
//! The thread `role` then revokes writes, and may wait for a disk or a program. On a replica the
//! first thread sleeps longer, and each change of the role wakes it before any program can write.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use litefs_consensus::{Cluster, Durability, Lease};

use super::{Call, EndsOnPanic, Roles};
use crate::election::{LOOK, POLL};
use crate::quorum::Quorum;
use litefs_base::observations::span_ms;
use litefs_protocol::role::{Action, Event, Role, RoleState, Turn};
use litefs_protocol::timing::GUARD_GRACE;
use litefs_types::observation::What;

/// A replica sleeps longer after so many looks without a lease and without writers.
const CALM_AFTER: u32 = 10;
/// How often such a replica looks. It is no whole second, because the reads of the host's clock must
/// fall on all parts of a second (`litefs_consensus::pause`).
const CALM_LOOK: Duration = Duration::from_millis(900);
/// A primary is at rest after this time without a commit.
const REST_AFTER: Duration = Duration::from_secs(3);
/// How often a primary at rest looks. Like [`CALM_LOOK`], it does not divide a second.
const REST_LOOK: Duration = Duration::from_millis(300);

/// Notices that a primary has no commits.
struct Rest {
    commit_count: u64,
    busy_at: Instant,
}

impl Rest {
    /// Returns whether the node is at rest. `commit_count` is `None` unless it is a calm primary.
    fn look(&mut self, commit_count: Option<u64>, now: Instant) -> bool {
        if commit_count != Some(self.commit_count) {
            (self.commit_count, self.busy_at) = (commit_count.unwrap_or(0), now);
        }
        now - self.busy_at >= REST_AFTER
    }
}

/// The two threads.
pub struct Guard {
    calls: mpsc::Sender<Call>,
    threads: [JoinHandle<()>; 2],
}

impl Guard {
    pub(crate) fn start(
        roles: &Arc<Roles>,
        cluster: &Cluster,
        quorum: &Arc<Quorum>,
    ) -> std::io::Result<Guard> {
        let (calls, called) = mpsc::channel();
        let _ = roles.guard.set(calls.clone());
        // No work waits in a queue, where it could become outdated. The next look repeats it.
        let (work, due) = mpsc::sync_channel(0);
        let lease = LeaseGuard {
            roles: roles.clone(),
            cluster: cluster.clone(),
        };
        let (roles, quorum) = (roles.clone(), quorum.clone());
        let named = |name: &str| std::thread::Builder::new().name(name.into());
        let threads = [
            named("lease").spawn(move || lease.run(&called, &work))?,
            named("role").spawn(move || perform(&roles, &quorum, &due))?,
        ];
        Ok(Guard { calls, threads })
    }

    pub fn stop(self) {
        let _ = self.calls.send(Call::Stop);
        for thread in self.threads {
            let _ = thread.join(); // a panic has ended the process
        }
    }
}

/// Does the work that the thread `lease` finds, until that ends.
fn perform(roles: &Roles, quorum: &Quorum, due: &Receiver<Option<Action>>) {
    let _ends = EndsOnPanic;
    let mut reported_turn = None;
    for action in due {
        match action {
            Some(Action::Revoke(turn, patience)) => {
                let left = roles.revoke(turn, patience);
                roles.holders.look(&left);
                // An ill disk keeps databases too, and has its own line in the log.
                let is_written = !left.is_empty() && !roles.ports.condition().has_ill_disk();
                if is_written && reported_turn.replace(turn) != Some(turn) {
                    let names: Vec<&str> = left.iter().map(|db| db.name().as_str()).collect();
                    tracing::error!(
                        databases = names.join(", "),
                        "programs are still in write transactions of an earlier epoch; their \
                         commits will be kept as diverged transactions"
                    );
                }
            }
            Some(Action::Settle(turn)) => roles.settle_doubts(turn, quorum),
            _ => {}
        }
        roles.open_left();
    }
    // The node stops, and must not record a clean end of a replica that programs still write.
    let state = roles.node.role.now();
    if matches!(state.role(), Role::Demoting { .. }) {
        roles.revoke(state.turn(), GUARD_GRACE);
    }
}

/// The parts that the thread `lease` uses.
struct LeaseGuard {
    roles: Arc<Roles>,
    cluster: Cluster,
}

impl LeaseGuard {
    /// Ends the turn when the lease ends, whatever else this process is doing. Runs until
    /// [`Call::Stop`].
    fn run(&self, calls: &Receiver<Call>, work: &SyncSender<Option<Action>>) {
        let _ends = EndsOnPanic;
        let (node, ports) = (&self.roles.node, &self.roles.ports);
        let mut calm_count = 0_u32;
        let mut rest = Rest {
            commit_count: 0,
            busy_at: Instant::now(),
        };
        loop {
            let before = node.role.now();
            let look = Event::Look {
                turn: before.turn(),
                lease: self.roles.lease(),
                seen: ports.newest_epoch(),
            };
            let action = self.roles.send(look).ok().flatten();
            if action.is_some() || self.roles.has_left_to_open() {
                let _ = work.try_send(action);
            }
            // Only now, because the log may block.
            if before.takes_writes() && matches!(action, Some(Action::Revoke(..))) {
                self.report_lapse(before.turn());
            }
            let (lease, state) = (self.cluster.checked_lease(), node.role.now());
            let leads = state.standing().is_some() && lease.is_some_and(|it| it.is_confirmed);
            if let Some(lease) = lease.filter(|_| leads) {
                ports.lag.led(self.stalled_ms(lease));
            }
            let commit_count = leads.then(|| node.role.commit_count.load(Ordering::Relaxed));
            let is_resting = rest.look(commit_count, Instant::now());
            self.cluster.set_resting(is_resting);
            let is_replica = matches!(state.role(), Role::Replica { .. });
            calm_count = match lease.is_none() && is_replica && !state.owes_revocation() {
                true => calm_count.saturating_add(1),
                false => 0,
            };
            let longest = match is_replica {
                true if calm_count > CALM_AFTER => CALM_LOOK,
                false if is_resting => REST_LOOK,
                _ => LOOK,
            };
            let wait = next_look(&state, lease).min(longest);
            if let Ok(Call::Stop) | Err(RecvTimeoutError::Disconnected) = calls.recv_timeout(wait) {
                return;
            }
        }
    }

    /// Reports the end of a turn, if this node still leads in Raft.
    fn report_lapse(&self, Turn { epoch, .. }: Turn) {
        let view = self.cluster.view();
        if !view.is_leader || view.epoch != epoch {
            return;
        }
        // A primary needs no commit for this, so no database delays the demotion.
        let quiet_ms = self.roles.ports.lag.quiet_ms(0).map(span_ms);
        (self.roles.node.hooks.observations).note(What::LeaseEnded { epoch, quiet_ms });
        tracing::warn!(
            epoch,
            lease_ms = self.cluster.timing().lease.as_millis(),
            "no majority has renewed the lease in time, so writes stop: this node has stalled, or \
             the other voters are silent"
        );
    }

    /// Returns the time since a majority renewed the lease or confirmed a commit, if writes need
    /// a majority.
    fn stalled_ms(&self, lease: Lease) -> u32 {
        let durability = self.cluster.watch().borrow().state.durability;
        if !matches!(durability, Durability::Quorum | Durability::Gated) {
            return 0;
        }
        let left = lease.until.saturating_duration_since(Instant::now());
        span_ms(self.cluster.timing().lease.saturating_sub(left).as_millis())
            .min(self.roles.node.hooks.observations.unconfirmed_ms())
    }
}

/// Returns how soon the lease or the role may need the guard.
fn next_look(state: &RoleState, lease: Option<Lease>) -> Duration {
    let is_primary = state.standing().is_some();
    match lease {
        // The next answer may say that another node is the primary.
        Some(lease) if !lease.is_confirmed => POLL,
        Some(lease) if is_primary && !state.is_in_doubt() => {
            (lease.until.saturating_duration_since(Instant::now())).max(POLL)
        }
        // It has doubts, or may become the primary at any moment.
        Some(_) => 10 * POLL,
        // The thread `role` may have been busy.
        None if is_primary || state.is_changing() => 10 * POLL,
        None => Duration::MAX,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_primary_without_commits_for_three_seconds_is_at_rest() {
        let begin = Instant::now();
        let mut rest = Rest {
            commit_count: 0,
            busy_at: begin,
        };
        for (second, commit_count, is_resting) in [
            (5, None, false),
            (7, Some(0), false),
            (8, Some(0), true),
            (9, Some(1), false),
            (12, Some(1), true),
            (13, None, false),
            (17, Some(1), false),
        ] {
            let now = begin + Duration::from_secs(second);
            assert_eq!(rest.look(commit_count, now), is_resting, "{second}");
        }
    }
}
