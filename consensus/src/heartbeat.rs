//! The leader's heartbeats, which renew its lease.
//!
//! openraft sends one heartbeat at a time to each member, at an interval that is fixed at its
//! start. These go out at each interval, and a late response counts.
//!
//! Heartbeats renew the followers' promises. A leader that is heard, and hears nobody, would so
//! prevent every election. But a leader that was only stalled needs a heartbeat to get its lease
//! back in the same epoch. So it tries for a few heartbeats, and then is silent half of the time:
//!
//! ```text
//! lease ends
//!   ├─ GRACE ─┼──── silent: others can elect ────┼──── heartbeats ────┼──── silent ──── …
//! ```
//! The time counts only while this process runs, so a leader that wakes from a stall is not silent.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::Either;
use futures_util::stream::FuturesUnordered;
use litefs_mutation::mutated;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::raft::AppendEntriesRequest;
use openraft::type_config::TypeConfigExt;
use tokio::sync::mpsc;

use crate::cluster::Cluster;
use crate::member::NodeId;
use crate::raft::{RaftInstant, TypeConfig, Vote};
use crate::timing::{DEFAULT_LEASE, Timing, needed_lease};
use crate::wire::{Answer, AppendResponse, Rpc};

/// The heartbeats that a leader sends after it has noticed the end of its lease. Followers that
/// hear none of them are electing another leader by then.
const GRACE: u32 = 3;
/// Delays a heartbeat that is asked for, so that even a coarse clock shows that it was sent later.
const JUST_AFTER: Duration = Duration::from_millis(1);

/// Says whether a leader is silent that has lacked a majority for so long.
fn is_silent(unanswered: Duration, timing: &Timing) -> bool {
    let grace = if mutated!(SilentAtOnce) { 0 } else { GRACE };
    // A promise, and the time for an election after it.
    let period = timing.promise * 2;
    unanswered
        .checked_sub(timing.heartbeat * (grace + 1))
        .is_some_and(|since| {
            (since.as_millis() / period.as_millis()).is_multiple_of(2) && !mutated!(NeverSilent)
        })
}

impl Cluster {
    /// Sends heartbeats whenever this node leads, and one more for each message of `asked`. Runs
    /// until Raft stops.
    pub(crate) async fn send_heartbeats(&self, mut asked: mpsc::Receiver<()>) {
        let mut metrics = self.inner.metrics.clone();
        loop {
            match self.won() {
                Some(epoch) => self.send_heartbeats_of(epoch, &mut asked).await,
                None if metrics.changed().await.is_err() => return,
                None => {}
            }
        }
    }

    fn won(&self) -> Option<u64> {
        self.inner.leases.won(&self.inner.metrics.borrow_watched())
    }

    #[expect(clippy::disallowed_methods, reason = "periodic work")]
    async fn send_heartbeats_of(&self, epoch: u64, asked: &mut mpsc::Receiver<()>) {
        let inner = &self.inner;
        // The set wakes its own task once it has polled all of its futures (`poll_next`), and tokio
        // then wakes a second worker. A future that is never due prevents that.
        let mut calls = FuturesUnordered::from_iter([Either::Left(std::future::pending())]);
        let (mut due, mut interval) = (TypeConfig::now(), Duration::ZERO);
        let (mut unanswered, mut renewed_at) = (Duration::ZERO, None);
        // The time that was planned between the last two heartbeats.
        let mut waited = Duration::ZERO;
        while self.won() == Some(epoch) {
            tokio::select! {
                biased;
                Some(()) = calls.next() => self.note_renewal(&mut renewed_at, interval.max(waited)),
                () = TypeConfig::sleep_until(due) => {
                    let timing = inner.distances.timing();
                    // Only the distance counts. A stall's lease would delay this node's next start.
                    let for_distance = needed_lease(inner.distances.far(), Duration::ZERO);
                    inner.promise.prepare(for_distance.min(timing.lease), timing.lease);
                    unanswered = match inner.leases.is_backed(&inner.metrics.borrow_watched()) {
                        true => Duration::ZERO,
                        false => unanswered + interval.min(timing.heartbeat),
                    };
                    if !is_silent(unanswered, &timing) {
                        let members = self.heartbeats(epoch).into_iter();
                        let sending = members.map(|(id, rpc)| self.send_heartbeat(id, rpc));
                        calls.extend(sending.map(Either::Right));
                    }
                    (waited, interval) = (interval, self.interval(epoch, timing));
                    due = TypeConfig::now() + interval;
                }
                Some(()) = asked.recv() => {
                    let soon = due.min(TypeConfig::now() + JUST_AFTER);
                    (interval, due) = (interval.saturating_sub(due - soon), soon);
                }
            }
        }
    }

    /// Returns the time until the next heartbeat. A voter may grant less than it is asked for.
    fn interval(&self, epoch: u64, needed: Timing) -> Duration {
        let inner = &self.inner;
        let is_backed = inner.leases.is_backed(&inner.metrics.borrow_watched());
        let view = inner.view.borrow();
        let others = view.voters.keys().filter(|id| **id != inner.node_id);
        let grants = others.map(|id| inner.leases.grant_of(epoch, *id));
        let shortest = grants.flatten().map(|grant| grant.lease).min();
        let granted = (shortest.unwrap_or(DEFAULT_LEASE)).min(inner.distances.asked_lease());
        let rest = granted.saturating_sub(needed.lease) * u32::from(is_backed);
        Timing::of_lease(granted.min(needed.lease)).heartbeat + rest
    }

    /// Measures how long the lease had to last, if a majority has renewed it.
    fn note_renewal(&self, last: &mut Option<RaftInstant>, interval: Duration) {
        let inner = &self.inner;
        let renewed_at = inner.leases.renewed_at(&inner.metrics.borrow_watched());
        if let Some(before) = last.filter(|_| renewed_at > *last) {
            // A long lease has a long interval, which must not count as a stall that prolongs it.
            let extra = interval.saturating_sub(Timing::default().heartbeat);
            (inner.distances).renewed((TypeConfig::now() - before).saturating_sub(extra));
        }
        *last = renewed_at;
    }

    /// Makes a heartbeat for each other member, as openraft's `HeartbeatWorker` does.
    fn heartbeats(&self, epoch: u64) -> Vec<(NodeId, Rpc)> {
        let (me, metrics) = (self.inner.node_id, self.inner.metrics.borrow_watched());
        if self.inner.leases.won(&metrics) != Some(epoch) {
            return Vec::new();
        }
        let members = metrics.replication.iter().flatten();
        (members.filter(|(id, _)| **id != me))
            .map(|(id, matching)| {
                let rpc = AppendEntriesRequest {
                    vote: Vote::new_committed(epoch, me),
                    prev_log_id: *matching,
                    entries: Vec::new(),
                    leader_commit: metrics.cluster_committed,
                };
                (*id, Rpc::Append(rpc))
            })
            .collect()
    }

    /// Sends a heartbeat to a voter that asks for votes, if this node leads and lacks only that
    /// voter for a majority. The voter may have restarted while this node was silent.
    pub(crate) async fn win_back(&self, voter: NodeId) {
        let (inner, view) = (&self.inner, self.view());
        let is_enough = view.is_quorum(&[inner.node_id, voter].into());
        if !is_enough || inner.leases.is_backed(&inner.metrics.borrow_watched()) {
            return;
        }
        let mut heartbeats = self.heartbeats(view.epoch).into_iter();
        if let Some((_, rpc)) = heartbeats.find(|(id, _)| *id == voter) {
            // Without a response this node answers as any other voter.
            let patience = inner.distances.timing().lease;
            let _ = TypeConfig::timeout(patience, self.send_heartbeat(voter, rpc)).await;
        }
    }

    async fn send_heartbeat(&self, to: NodeId, rpc: Rpc) {
        let inner = &self.inner;
        let peer = inner.network.peer(to).at_place(self.place_of(to));
        let is_learner = inner.view.borrow().learners.contains_key(&to);
        let patience = match is_learner {
            // The lease does not follow its distance.
            true => inner.distances.patience(),
            false => inner.distances.timing().promise * 2,
        };
        let answer = peer.call(rpc, patience).await;
        // A heartbeat names only an entry that the member has acknowledged.
        if let Ok(Answer::Append(AppendResponse::Conflict)) = answer {
            inner.noticed.reverted.lock().insert(to);
        }
        match answer {
            Ok(Answer::Append(AppendResponse::Success)) | Err(_) => {}
            // The member has a newer vote, or another log. Raft learns that by a heartbeat of its
            // own. If Raft has stopped, the view says why.
            Ok(_) => drop(inner.raft.trigger().heartbeat().await),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_tries_three_times_and_then_is_silent_long_enough_for_an_election() {
        let timing = Timing::default();
        let is_silent = |n: &u32| is_silent(timing.heartbeat * *n, &timing);
        let silent: Vec<u32> = (0..29).filter(is_silent).collect();
        assert_eq!(silent, [(4..16).collect::<Vec<_>>(), vec![27, 28]].concat());
    }
}
