//! When a voter campaigns after its leader has gone quiet, and which voter goes first.
//!
//! A silent leader may only be busy, so the voters give it a grace after their promises. A leader
//! whose process has ended is not silent: its machine refuses connections, or its next process
//! refuses to vote. Voters find that out by one question, and then skip the grace:
//!
//! ```text
//! heard          ask the leader          promise ends
//!   ├───────────────┼─────────────────────────┼─────────┬─────────┬─────────────▶
//!   │               ├─ refused ───────────▶ first     second    third voter stands
//!   │               └─ answered, or silent ───┼─ grace ─▶ first   second ...
//! ```
//! The leader tells each voter its place. A voter begins its pre-vote one round trip ahead, so that
//! the responses are there when it may stand.
//!
//! INV-LEASE-5: a refusal is a hint, and never shortens a promise. Firewalls and proxies refuse
//! connections to live leaders too. So a voter stands after its promise, and after a pre-vote,
//! which fails while a majority hears the leader.

use std::cmp::Reverse;
use std::time::Duration;

use litefs_mutation::mutated;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::Fatal;
use openraft::type_config::TypeConfigExt;

use crate::campaign::random_below;
use crate::cluster::Cluster;
use crate::member::{Member, NodeId};
use crate::promise::Made;
use crate::raft::{RaftInstant, TypeConfig};
use crate::view::View;

/// Round trips that differ by less than this do not change the order.
const SAME_DISTANCE_MS: u128 = 20;

/// Returns how many voters campaign before `voter` once `leader` is gone. The preferred voters go
/// first, then those that reach a majority sooner, then the higher ids, as in `campaign`.
///
/// `distance` has the round trips to a majority without the leader and with it, which counts once
/// that node is back. It is `None` for a voter that does not answer. That one goes last.
fn place(
    view: &View,
    voter: NodeId,
    leader: Option<NodeId>,
    distance: impl Fn(NodeId) -> Option<[Duration; 2]>,
) -> Option<u32> {
    let rank = |(id, member): (&NodeId, &Member)| {
        let steps =
            distance(*id).map(|trips| Reverse(trips.map(|t| t.as_millis() / SAME_DISTANCE_MS)));
        (steps.is_some(), view.state.preference(member), steps, *id)
    };
    let own = rank(view.voters.get_key_value(&voter)?);
    let others = view.voters.iter().filter(|(id, _)| Some(**id) != leader);
    u32::try_from(others.filter(|other| rank(*other) > own).count()).ok()
}

impl Cluster {
    /// Returns the place of a voter among this leader's successors.
    pub(crate) fn place_of(&self, voter: NodeId) -> Option<u32> {
        let (inner, now) = (&self.inner, TypeConfig::now());
        let (view, lease) = (inner.view.borrow(), inner.distances.timing().lease);
        let me = Some(inner.node_id);
        place(&view, voter, me, |id| {
            let grant = inner.leases.grant_of(view.epoch, id)?;
            // A new voter has not reported its round trips yet.
            let to_majority = |without| {
                let reported = inner.distances.to_majority(&view, id, without);
                reported.unwrap_or(inner.distances.to(id))
            };
            (now < grant.sent + lease * 2).then(|| [me, None].map(to_majority))
        })
    }

    /// Campaigns whenever the leader seems to be gone. Runs until Raft stops.
    pub(crate) async fn watch_leader(&self) -> Result<(), Fatal<TypeConfig>> {
        let inner = &self.inner;
        let (me, mut changes) = (inner.node_id, inner.metrics.clone());
        loop {
            let (state, is_alone, may_stand) = {
                let metrics = inner.metrics.borrow_watched();
                // A voter whose removal is not committed may have the only log that can win.
                let mut voters = (metrics.membership_config.voter_ids())
                    .chain(metrics.committed_membership_config.voter_ids());
                let is_alone = inner.leases.is_only_voter(&metrics);
                (metrics.state, is_alone, voters.any(|id| id == me))
            };
            match state {
                ServerState::Leader | ServerState::Shutdown => {}
                ServerState::Candidate if is_alone => {}
                // This node has made no promise to another.
                _ if is_alone => inner.raft.trigger().elect(false).await?,
                _ if may_stand => {
                    self.succeed(inner.promise.latest()).await?;
                    continue;
                }
                _ => {}
            }
            changes.changed().await.map_err(|_| Fatal::Stopped)?;
        }
    }

    /// Waits for this node's turn after a promise, and campaigns. Returns early once there is a
    /// newer promise.
    #[expect(clippy::disallowed_methods, reason = "a timer of the election")]
    async fn succeed(&self, made: Made) -> Result<(), Fatal<TypeConfig>> {
        let (inner, view, timing) = (&self.inner, self.view(), made.timing);
        let (me, distances) = (inner.node_id, &inner.distances);
        let is_stale = || inner.promise.latest() != made;
        let leader = made.to.map(|(_, id)| id);
        let lead = distances.to_majority(&view, me, leader.filter(|id| *id != me));
        let lead = lead.unwrap_or_default().min(timing.promise / 4);
        TypeConfig::sleep_until(self.overdue_at(&made)).await;
        if is_stale() {
            return Ok(());
        }
        // A process that was paused has not read its heartbeats yet.
        let free_at = made.until.max(TypeConfig::now());
        let wait = match leader {
            // Voters that start together have no order.
            None => random_below(timing.heartbeat),
            Some(id) if id == me => timing.grace(),
            Some(id) if !inner.network.peer(id).refuses(free_at - lead).await => timing.grace(),
            Some(_) if mutated!(HintEndsPromise) => {
                return self
                    .campaign(inner.promise.break_off(), TypeConfig::now())
                    .await;
            }
            Some(_) => Duration::ZERO,
        };
        let by_rank = || place(&view, me, leader, |_| Some([Duration::ZERO; 2]));
        let place = made.place.or_else(by_rank).unwrap_or_default();
        let due = free_at + wait + timing.successor_delay(place, distances.far());
        TypeConfig::sleep_until(due - lead).await;
        if is_stale() {
            return Ok(());
        }
        if leader.is_some_and(|id| id != me) {
            let how = match wait.is_zero() {
                true => "its address refuses requests",
                false => "its grace is over",
            };
            tracing::info!("the primary is not heard, and {how}: asking for votes");
        }
        self.campaign(made, due).await
    }

    /// Returns from when the leader is overdue. That leaves the time to ask it, and for a pre-vote.
    pub(crate) fn overdue_at(&self, made: &Made) -> RaftInstant {
        let ahead = made.timing.heartbeat * 2 + self.inner.distances.far();
        made.until - ahead.min(made.timing.promise * 3 / 5)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn voters_campaign_by_priority_then_by_distance_then_by_id_and_others_never() {
        let voter = |(id, priority)| {
            let member = Member {
                priority,
                ..Member::default()
            };
            (id, member)
        };
        let voters = [(1, 5), (2, 0), (3, 0), (4, 9), (5, 0), (6, 9)];
        let view = View {
            voters: voters.map(voter).into(),
            ..View::default()
        };
        let distance = |id| match id {
            1 | 5 => Some([Duration::from_millis(200); 2]),
            6 => None,
            _ => Some([Duration::from_millis(90 - id); 2]),
        };
        assert_eq!(
            [1, 3, 2, 5, 6, 7].map(|id| place(&view, id, Some(4), distance)),
            [Some(0), Some(1), Some(2), Some(3), Some(4), None]
        );
    }
}
