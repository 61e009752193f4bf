//! Counts where the primary's requests come from, and keeps its home in Raft's state.
//!
//! `protocol::home` has the rules, and `handoff::placement` moves the role. The counts go into Raft
//! each hour and before a handoff, so they outlive deploys. A failover loses those of one hour.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use litefs_consensus::{Cluster, Command, Home, View};
use parking_lot::Mutex;

use litefs_base::clock::wall_ms;
use litefs_protocol::home::{self, Demand, Distances};
use litefs_rpc::layout::{self, Source};
use litefs_stream::replicas::Replicas;

/// Requests from further regions are not counted.
const MAX_REGION_COUNT: usize = 64;
const MINUTE_MS: i64 = 60_000;

/// Looks after the home while this node is the primary.
pub struct Keeper {
    /// Callers hold it for each change. Order: first.
    pub(crate) saving: tokio::sync::Mutex<()>,
    cluster: Cluster,
    replicas: Arc<Replicas>,
    region: String,
    /// `lease.home`. Nothing without `lease.layout: near`.
    configured: Option<String>,
    /// A leaf lock.
    counts: Mutex<Counts>,
    /// The regions of the core at the last review of the members. A leaf lock.
    pub(crate) core: Mutex<BTreeSet<String>>,
}

#[derive(Default)]
struct Counts {
    /// The requests that Raft does not have yet.
    unsaved: Demand,
    /// Each open socket has a clone of its region's value.
    sockets: BTreeMap<String, Arc<()>>,
    /// The last minute since 1970 in which the sockets were counted.
    minute: i64,
}

impl Keeper {
    pub(crate) fn new(
        cluster: &Cluster,
        replicas: &Arc<Replicas>,
        region: &str,
        configured: Option<String>,
    ) -> Keeper {
        Keeper {
            saving: <_>::default(),
            cluster: cluster.clone(),
            replicas: replicas.clone(),
            region: region.to_owned(),
            configured,
            counts: Mutex::default(),
            core: Mutex::default(),
        }
    }

    /// Counts a request that has entered in a region. It counts again each minute, for as long as
    /// the result lives.
    pub fn count(&self, region: &str, is_write: bool) -> Option<Arc<()>> {
        self.configured.as_ref().filter(|_| !region.is_empty())?;
        let Counts {
            unsaved, sockets, ..
        } = &mut *self.counts.lock();
        if sockets.len() < MAX_REGION_COUNT && !sockets.contains_key(region) {
            sockets.insert(region.to_owned(), Arc::default());
        }
        let socket = sockets.get(region)?.clone();
        let counts = unsaved.entry(region.to_owned()).or_default();
        *counts = (counts.0 + 1, counts.1 + u64::from(is_write));
        Some(socket)
    }

    /// Forgets the counts of an epoch that is over.
    pub(crate) fn forget(&self) {
        let mut counts = self.counts.lock();
        counts.advance(wall_ms() / MINUTE_MS);
        counts.unsaved.clear();
    }

    /// Does what is due on the primary. Returns whether the cluster has got its first home.
    pub(crate) async fn tend(&self) -> Result<bool, litefs_consensus::Error> {
        let state = self.cluster.watch().borrow().state.clone();
        let (present, first) = (&state.home, self.first_home());
        let is_changed = match &self.configured {
            Some(configured) if !present.is_none() => *configured != present.configured,
            _ => first.region != present.region,
        };
        if is_changed {
            tracing::info!(home = first.region, "setting the primary's home");
            self.cluster.propose(Command::SetHome(first)).await?;
            return Ok(present.is_none());
        }
        let is_next_hour = self.counts.lock().advance(wall_ms() / MINUTE_MS);
        if is_next_hour {
            self.save().await?;
        }
        Ok(false)
    }

    /// Returns the home that this node's settings ask for.
    fn first_home(&self) -> Home {
        let Some(configured) = self.configured.clone() else {
            return Home::default();
        };
        let is_here = configured.is_empty() || configured.eq_ignore_ascii_case(&self.region);
        Home {
            region: if is_here { &self.region } else { &configured }.clone(),
            configured,
            since_ms: wall_ms(),
            ..Home::default()
        }
    }

    /// Puts the new counts into Raft's state. At the end of a period, that may move the home.
    pub(crate) async fn save(&self) -> Result<(), litefs_consensus::Error> {
        let (view, now_ms) = (self.cluster.view(), wall_ms());
        let unsaved = std::mem::take(&mut self.counts.lock().unsaved);
        let mut next = view.state.home.clone();
        if next.is_none() {
            return Ok(());
        }
        home::add(&mut next.demand, &unsaved);
        // The clock of a former primary may have been ahead.
        next.since_ms = next.since_ms.min(now_ms);
        let length = Duration::from_millis(now_ms.abs_diff(next.since_ms));
        let distances = self.distances(&view);
        let from = Some(&next.region).filter(|it| distances.trips.contains_key(*it));
        let from = from.unwrap_or(&self.region);
        if home::is_period_over(length, &next.demand) {
            if let Some(better) = home::better(from, &next.demand, &distances) {
                let (to, saved_ms) = (better.region, better.gain.as_millis());
                tracing::info!(to, saved_ms, "the primary's home follows its requests");
                next.region = to;
            }
            (next.former_demand, next.since_ms) = (std::mem::take(&mut next.demand), now_ms);
        }
        match next == view.state.home {
            true => Ok(()),
            false => self.cluster.propose(Command::SetHome(next)).await,
        }
    }

    /// Returns the shortest round trips between the regions whose members have the databases.
    fn distances(&self, view: &View) -> Distances {
        let connected = self.replicas.connected();
        let region = |id| {
            let member = view.member(id).filter(|it| !it.region.is_empty())?;
            (id == view.node_id || connected.contains(&id)).then_some(&member.region)
        };
        let mut distances = Distances::default();
        if !view.learners.is_empty() {
            distances.core.clone_from(&self.core.lock());
        }
        for (from, trips) in self.cluster.all_round_trips() {
            for (to, trip) in trips {
                let pair = region(from).zip(region(to)).filter(|(a, b)| a != b);
                for (from, to) in pair.into_iter().flat_map(|(a, b)| [(a, b), (b, a)]) {
                    let trips = distances.trips.entry(from.clone()).or_default();
                    let least = trips.entry(to.clone()).or_insert(trip);
                    *least = trip.min(*least);
                }
            }
        }
        distances
    }

    /// Describes the home, if this node leads a cluster that has one.
    pub fn show(&self) -> Option<layout::Home> {
        let view =
            Some(self.cluster.view()).filter(|it| it.is_leader && !it.state.home.is_none())?;
        let mut demand = self.counts.lock().unsaved.clone();
        home::add(&mut demand, &view.state.home.demand);
        home::add(&mut demand, &view.state.home.former_demand);
        let distances = self.distances(&view);
        let better = home::better(&self.region, &demand, &distances);
        let ms = |time: Duration| u64::try_from(time.as_millis()).ok();
        let mean_ms = home::cost(&self.region, &demand, &distances).and_then(ms);
        let source = |(region, (count, write_count))| Source {
            region,
            count,
            write_count,
        };
        let mut sources = Vec::from_iter(demand.into_iter().map(source));
        sources.sort_by_key(|it| Reverse(it.count));
        Some(layout::Home {
            region: view.state.home.region.clone(),
            sources,
            mean_ms,
            saved_ms: better.as_ref().and_then(|it| ms(it.gain)),
            better_region: better.map(|it| it.region),
        })
    }
}

impl Counts {
    /// Counts the open sockets once in each minute. Returns whether another hour has begun.
    fn advance(&mut self, minute: i64) -> bool {
        let before = std::mem::replace(&mut self.minute, minute);
        for (region, socket) in self.sockets.iter().filter(|_| minute != before) {
            let open_count = Arc::strong_count(socket) as u64 - 1;
            if open_count > 0 {
                self.unsaved.entry(region.clone()).or_default().0 += open_count;
            }
        }
        minute / 60 != before / 60
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_open_socket_counts_once_a_minute() {
        let (mut counts, socket) = (Counts::default(), Arc::new(()));
        counts.sockets.insert("sin".to_owned(), socket.clone());
        assert_eq!(
            [59, 59, 60].map(|it| counts.advance(it)),
            [false, false, true]
        );
        drop(socket);
        counts.advance(61);
        assert_eq!(counts.unsaved["sin"], (2, 0));
    }
}
