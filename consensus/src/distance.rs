//! A node's measurements: the round trips between the members, and the stalls of its lease.
//!
//! Each response is a sample of a round trip. The least of the recent samples counts, which leaves
//! out handshakes, disks and busy machines. Voters also probe each other. That tells each voter the
//! round trips of the others, and keeps the connections open that an election needs.
//! A cluster with a home also measures between all of its regions, but seldom.
//!
//! No lease rests on these numbers. They decide how long a lease is asked for, and which voter
//! should lead.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;

use crate::cluster::Cluster;
use crate::member::NodeId;
use crate::raft::{RaftInstant, TypeConfig};
use crate::timing::{DEFAULT_LEASE, MAX_STALL_LEASE, REST, Timing, needed_lease};
use crate::view::View;
use crate::wire::{Answer, Rpc};

/// How often voters probe each other. [`Transport`](crate::Transport) keeps connections longer.
pub const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// How soon a voter is probed again that did not answer.
const PROBE_RETRY: Duration = Duration::from_secs(1);
/// How often members probe the other regions.
const REGION_INTERVAL: Duration = Duration::from_secs(60);
/// A round trip counts for one to two of these periods.
const ROUND_TRIP_PERIOD: Duration = Duration::from_secs(15);
/// A stall counts for one to two of these periods.
const STALL_PERIOD: Duration = Duration::from_secs(120);
/// How long a successor keeps the lease of the leader that chose it.
const INHERIT_PERIOD: Duration = Duration::from_secs(15);

/// Round trips from one node to others.
pub(crate) type RoundTrips = BTreeMap<NodeId, Duration>;

/// The least or the greatest of the recent samples. The last value stays when samples end.
#[derive(Debug, Clone, Copy)]
struct Recent {
    period_began: RaftInstant,
    of_period: Duration,
    value: Duration,
    sampled_at: RaftInstant,
}

impl Recent {
    fn with(
        old: Option<Recent>,
        sample: Duration,
        period: Duration,
        pick: fn(Duration, Duration) -> Duration,
    ) -> Recent {
        let now = TypeConfig::now();
        let (period_began, of_period, value) = match old {
            Some(old) if now < old.period_began + period => {
                (old.period_began, pick(old.of_period, sample), old.value)
            }
            Some(old) if now < old.period_began + period * 2 => (now, sample, old.of_period),
            _ => (now, sample, sample),
        };
        Recent {
            period_began,
            of_period,
            value: pick(value, sample),
            sampled_at: now,
        }
    }
}

#[derive(Debug, Default)]
struct Samples {
    /// The lease that outlasts the stalls which this node's machine may cause at any time.
    for_expected_stalls: Duration,
    own: BTreeMap<NodeId, Recent>,
    /// The members without a vote. No lease has to reach them.
    learners: BTreeSet<NodeId>,
    /// The voters that a change is about to make.
    coming: BTreeSet<NodeId>,
    /// The round trips that other members have reported.
    of_others: BTreeMap<NodeId, RoundTrips>,
    /// The ages that this node's lease had when it was renewed.
    waits: Option<Recent>,
    /// The lease of the leader that has passed the lead to this node, and until when it counts.
    inherited: Option<(Duration, RaftInstant)>,
    /// See [`Cluster::set_resting`].
    is_resting: bool,
}

/// One node's measurements, and the lease that it asks for.
#[derive(Debug)]
pub(crate) struct Distances {
    me: NodeId,
    ttl: Option<Duration>,
    samples: Mutex<Samples>,
}

impl Distances {
    pub(crate) fn new(me: NodeId, ttl: Option<Duration>) -> Distances {
        let samples = Mutex::default();
        Distances { me, ttl, samples }
    }

    /// Notes how long a member took to answer.
    pub(crate) fn answered(&self, id: NodeId, took: Duration) {
        let own = &mut self.samples.lock().own;
        let old = own.get(&id).copied();
        own.insert(id, Recent::with(old, took, ROUND_TRIP_PERIOD, Ord::min));
    }

    /// Notes the age of this node's lease at a renewal.
    pub(crate) fn renewed(&self, age: Duration) {
        // A longer wait was an outage. No lease that allows a quick failover would have lasted.
        if age <= self.timing().lease.max(DEFAULT_LEASE) * 2 {
            let waits = &mut self.samples.lock().waits;
            *waits = Some(Recent::with(*waits, age, STALL_PERIOD, Ord::max));
        }
    }

    /// Notes the lease of a leader that passes the lead to this node. The stalls that it has
    /// measured may go on, and a new leader has no samples during its busiest seconds.
    pub(crate) fn inherit(&self, lease: Duration) {
        let (now, lease) = (TypeConfig::now(), lease.min(MAX_STALL_LEASE));
        let inherited = &mut self.samples.lock().inherited;
        if inherited.is_none_or(|(old, until)| old <= lease || until <= now) {
            *inherited = Some((lease, now + INHERIT_PERIOD));
        }
    }

    /// Notes the learners, and forgets nodes that are not members.
    pub(crate) fn keep(&self, view: &View) {
        let mut samples = self.samples.lock();
        samples.own.retain(|id, _| view.is_member(*id));
        samples.of_others.retain(|id, _| view.is_member(*id));
        samples.learners = view.learners.keys().copied().collect();
    }

    /// Makes the lease long enough for these voters too.
    pub(crate) fn expect_voters(&self, coming: BTreeSet<NodeId>) {
        self.samples.lock().coming = coming;
    }

    /// Returns the last known round trip to a member, or zero.
    pub(crate) fn to(&self, id: NodeId) -> Duration {
        let samples = self.samples.lock();
        samples.own.get(&id).map_or(Duration::ZERO, |r| r.value)
    }

    /// Returns the round trips to the members that have answered lately.
    pub(crate) fn current(&self) -> RoundTrips {
        let (now, samples) = (TypeConfig::now(), self.samples.lock());
        let is_learner = |id: &NodeId| samples.learners.contains(id);
        let interval = |id: &NodeId| match is_learner(id) || is_learner(&self.me) {
            true => REGION_INTERVAL,
            false => PROBE_INTERVAL,
        };
        let own = samples.own.iter();
        own.filter(|(id, recent)| now < recent.sampled_at + interval(id) * 3)
            .map(|(id, recent)| (*id, recent.value))
            .collect()
    }

    /// Returns the round trip to the farthest voter that a majority needs once a nearer one fails.
    pub(crate) fn far(&self) -> Duration {
        let samples = self.samples.lock();
        let counts = |id: &NodeId| !samples.learners.contains(id) || samples.coming.contains(id);
        let voters = samples.own.iter().filter(|(id, _)| counts(id));
        let mut all: Vec<Duration> = voters.map(|(_, recent)| recent.value).collect();
        all.sort_unstable();
        let needed_count = all.len().div_ceil(2) + 1;
        all.into_iter().take(needed_count).max().unwrap_or_default()
    }

    /// Returns how soon a voter hears from a majority of the voters, if it does.
    pub(crate) fn to_majority(
        &self,
        view: &View,
        from: NodeId,
        without: Option<NodeId>,
    ) -> Option<Duration> {
        let mut trips = match from == self.me {
            true => self.current(),
            false => self.samples.lock().of_others.get(&from)?.clone(),
        };
        trips.insert(from, Duration::ZERO);
        trips.retain(|id, _| view.voters.contains_key(id) && Some(*id) != without);
        let mut trips: Vec<Duration> = trips.into_values().collect();
        trips.sort_unstable();
        trips.get(view.voters.len() / 2).copied()
    }

    /// Returns the lease of the settings, or else the default one.
    pub(crate) fn configured(&self) -> Duration {
        self.ttl.unwrap_or(DEFAULT_LEASE)
    }

    fn needed(&self) -> Duration {
        // Only a leader takes these samples.
        let is_recent = |waits: &Recent| TypeConfig::now() < waits.sampled_at + STALL_PERIOD;
        let waits = self.samples.lock().waits.filter(is_recent);
        let expected = self.samples.lock().for_expected_stalls;
        needed_lease(self.far(), waits.map_or(Duration::ZERO, |w| w.value)).max(expected)
    }

    /// Notes whether this node is at rest, and returns whether it was.
    pub(crate) fn set_resting(&self, is_resting: bool) -> bool {
        std::mem::replace(&mut self.samples.lock().is_resting, is_resting)
    }

    /// Returns the lease that this node asks for now.
    pub(crate) fn asked_lease(&self) -> Duration {
        let is_resting = self.ttl.is_none() && self.samples.lock().is_resting;
        self.timing().lease + REST * u32::from(is_resting)
    }

    /// Returns the lease that this node asks for while it is not at rest.
    pub(crate) fn timing(&self) -> Timing {
        let inherited = self.samples.lock().inherited;
        let least = match inherited {
            Some((lease, until)) if TypeConfig::now() < until => lease.max(DEFAULT_LEASE),
            _ => DEFAULT_LEASE,
        };
        Timing::of_lease(self.ttl.unwrap_or_else(|| self.needed().max(least)))
    }

    /// Returns how long a request may take that waits for a disk or opens a connection.
    pub(crate) fn patience(&self) -> Duration {
        (self.timing().promise * 2).max(Duration::from_secs(2))
    }
}

/// Returns the members that stand for their regions, if the cluster has a home.
fn one_of_each_region(view: &View) -> BTreeSet<NodeId> {
    let members = view.learners.iter().chain(&view.voters);
    let members = members.filter(|_| !view.state.home.is_none());
    let last = BTreeMap::from_iter(members.map(|(id, member)| (&member.region, *id)));
    last.into_values().collect()
}

impl Cluster {
    /// Returns the lease that this node asks for as the leader, and the times that follow from it.
    #[must_use]
    pub fn timing(&self) -> Timing {
        self.inner.distances.timing()
    }

    /// Makes this node's lease outlast stalls of a length. The first stall comes without a
    /// warning, so a measurement is too late for it.
    pub fn expect_stalls(&self, length: Duration) {
        self.inner.distances.samples.lock().for_expected_stalls = crate::timing::lease_for(length);
    }

    /// Gives this node, and a successor, the longest lease of a busy machine for some seconds.
    pub fn expect_load(&self) {
        self.inner.distances.inherit(MAX_STALL_LEASE);
    }

    /// Returns the lease that this node would need, if [`Options::ttl`](crate::Options::ttl) is
    /// too short for the distances and stalls that it has measured.
    #[must_use]
    pub fn needed_ttl(&self) -> Option<Duration> {
        let distances = &self.inner.distances;
        let needed = distances.needed();
        (distances.ttl? < needed * 2 / 3).then_some(needed.max(DEFAULT_LEASE))
    }

    /// Returns the round trips to the other members that have answered lately.
    #[must_use]
    pub fn round_trips(&self) -> BTreeMap<NodeId, Duration> {
        self.inner.distances.current()
    }

    /// Returns the round trips that each member has measured, as far as this node knows them.
    #[must_use]
    pub fn all_round_trips(&self) -> BTreeMap<NodeId, BTreeMap<NodeId, Duration>> {
        let mut all = self.inner.distances.samples.lock().of_others.clone();
        all.insert(self.inner.node_id, self.round_trips());
        all
    }

    /// Returns how soon a voter hears from a majority of the voters, if that is known.
    #[must_use]
    pub fn round_trip_to_majority(&self, voter: NodeId) -> Option<Duration> {
        self.inner.distances.to_majority(&self.view(), voter, None)
    }

    /// Probes the other members, until Raft stops.
    pub(crate) async fn probe_members(&self) {
        let (mut views, me) = (self.watch(), self.inner.node_id);
        loop {
            let view = views.borrow_and_update().clone();
            let known = (view.voters.clone(), one_of_each_region(&view));
            let others = known
                .0
                .keys()
                .filter(|id| **id != me && known.0.contains_key(&me));
            let voters: BTreeSet<NodeId> = others.copied().collect();
            let regions = known.1.difference(&voters).filter(|id| **id != me);
            let probing = async {
                let regions = join_all(regions.map(|id| self.probe_region(*id)));
                tokio::join!(biased; join_all(voters.iter().map(|id| self.probe(*id))), regions);
                std::future::pending().await
            };
            let is_new = |now: &View| now.voters != known.0 || one_of_each_region(now) != known.1;
            tokio::select! {
                biased;
                changed = views.wait_for(is_new) => if changed.is_err() { return },
                () = probing => {}
            }
        }
    }

    /// Probes a member for its region. Never returns.
    async fn probe_region(&self, id: NodeId) {
        // The second round gets the measurements that the member has made meanwhile.
        let mut pause = PROBE_INTERVAL;
        loop {
            // The first sample includes the handshake.
            if self.ask_for_round_trips(id).await {
                self.ask_for_round_trips(id).await;
            }
            #[expect(clippy::disallowed_methods, reason = "periodic work")]
            TypeConfig::sleep(std::mem::replace(&mut pause, REGION_INTERVAL)).await;
        }
    }

    /// Notes a member's round trips, and returns whether it has answered.
    async fn ask_for_round_trips(&self, id: NodeId) -> bool {
        let peer = self.inner.network.peer(id);
        let answer = peer.exchange(Rpc::Probe, PROBE_INTERVAL).await;
        let mut trips = RoundTrips::new();
        if let Ok(Ok(Answer::RoundTripsMs(all))) = &answer {
            trips.extend(all.iter().map(|(id, ms)| (*id, Duration::from_millis(*ms))));
        }
        (self.inner.distances.samples.lock().of_others).insert(id, trips);
        answer.is_ok()
    }

    /// Probes one voter. Never returns.
    #[expect(clippy::disallowed_methods, reason = "periodic work")]
    async fn probe(&self, id: NodeId) {
        let peer = self.inner.network.peer(id);
        let mut was_connected = false;
        loop {
            // An election that may be near needs the connections.
            let made = self.inner.promise.latest();
            if was_connected && TypeConfig::now() >= self.overdue_at(&made) {
                TypeConfig::sleep_until(made.until + made.timing.promise).await;
            }
            // A candidate sends its request for a vote and its fence at the same time. Two probes
            // keep a connection for each.
            let second = peer.exchange(Rpc::Probe, PROBE_INTERVAL);
            let (is_connected, _) = tokio::join!(biased; self.ask_for_round_trips(id), second);
            match (
                std::mem::replace(&mut was_connected, is_connected),
                is_connected,
            ) {
                // That sample includes the handshake.
                (false, true) => {}
                (true, true) => TypeConfig::sleep(PROBE_INTERVAL).await,
                (_, false) => TypeConfig::sleep(PROBE_RETRY).await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::world;

    const fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    #[test]
    fn the_lease_follows_the_farthest_voter_that_one_failure_makes_necessary() {
        world::run(0, |_| async {
            for (trips, far) in [
                (&[][..], 0),
                (&[95], 95),
                (&[95, 236], 236),
                (&[21, 22, 236], 236),
                (&[21, 22, 80, 236], 80),
                (&[95, 120, 172, 201, 236], 201),
            ] {
                let distances = Distances::new(0, None);
                (1..)
                    .zip(trips)
                    .for_each(|(id, trip)| distances.answered(id, ms(*trip)));
                assert_eq!(distances.far(), ms(far), "{trips:?}");
            }
        });
    }

    #[test]
    fn a_slow_response_changes_no_round_trip_but_a_longer_route_does() {
        world::run(0, |world| async move {
            let distances = Distances::new(0, None);
            distances.answered(1, ms(50));
            for second in 1..=31 {
                world.sleep(ms(1000)).await;
                distances.answered(1, ms(200));
                assert_eq!(distances.to(1), ms(if second < 30 { 50 } else { 200 }));
            }
        });
    }

    #[test]
    fn a_far_learner_lengthens_the_lease_only_when_it_is_about_to_vote() {
        world::run(0, |_| async move {
            let distances = Distances::new(0, None);
            distances.samples.lock().learners = [3].into();
            for (id, trip) in [(1, 17), (2, 22), (3, 236)] {
                distances.answered(id, ms(trip));
            }
            assert_eq!(distances.timing().lease, ms(750));
            distances.expect_voters([0, 1, 3].into());
            assert_eq!(distances.timing().lease, ms(1200));
        });
    }
}
