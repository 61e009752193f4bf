//! Puts machines into regions, with the round trips of the crate `wan`.
//!
//! Everything between two machines shares one wire, so a stream fills the queue in which heartbeats
//! and fences wait too. All of it is TCP: a lost packet costs time, and its message still arrives.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use litefs_consensus::Timing;
use litefs_wan::{Link, Narrow, Region, Wire};

use super::raft::Sets;
use super::world::{Id, MACHINE, MS, Us, World, us};
use crate::members::is_quorum;

/// Seeds from this one on run across regions.
pub(crate) const FIRST_FAR_SEED: u64 = 1_000_000_000;
/// The length of a request, a response, or a frame without pages.
pub(crate) const MESSAGE_LEN: usize = 200;
/// Linux sends a lost packet again after a round trip and at least so long (`TCP_RTO_MIN`).
const RETRANSMISSION: Us = 200 * MS;

/// The wires from one machine to another. There are none if all machines are in one place.
pub(crate) type Wires = BTreeMap<(u64, u64), Wire>;

impl World {
    /// Draws a region for each machine, the quality of each link, and a lease that fits them.
    pub(crate) fn spread(&mut self, machine_count: u64) {
        let all: Vec<Region> = Region::all().collect();
        let regions: Vec<_> = (1..=machine_count)
            .map(|no| (no, self.pick(&all)))
            .collect();
        self.note(|| format!("regions {regions:?}"));
        let flaws = [(); 3].map(|()| self.one_in(2));
        let mut longest = Duration::ZERO;
        for (index, (a, here)) in regions.iter().enumerate() {
            for (b, there) in &regions[..index] {
                let link = self.flawed(Link::between(*here, *there), flaws);
                self.note(|| format!("{a} and {b}: {link:?}"));
                longest = longest.max(2 * (link.delay + link.jitter));
                for way in [(*a, *b), (*b, *a)] {
                    self.net.wires.entry(way).or_default().link = link;
                }
            }
        }
        // The shortest of these leases is lost now and then, when a buffer is full.
        let extra = Duration::from_micros(us(longest) * self.random(2..5));
        let lease = Timing::default().lease + extra;
        self.net.timing = Timing::of_lease(lease);
        self.note(|| format!("a lease of {lease:?}"));
    }

    pub(super) fn flawed(
        &mut self,
        mut link: Link,
        [has_jitter, has_loss, is_narrow]: [bool; 3],
    ) -> Link {
        if has_jitter {
            link.jitter = Duration::from_millis(self.random(0..60));
        }
        if has_loss {
            link.loss = self.pick(&[0.0, 0.005, 0.02]);
        }
        link.narrow = is_narrow.then(|| Narrow {
            mbit_per_second: self.pick(&[1.0, 3.0, 10.0]),
            buffer: Duration::from_millis(self.random(100..500)),
        });
        link
    }

    /// Makes a time that was chosen for the default lease as much longer as this run's lease is.
    pub(crate) fn stretched(&self, time: Us) -> Us {
        time * us(self.net.timing.lease) / us(Timing::default().lease)
    }

    /// Lets a leader ask for half as much again after a lapse, as `consensus` does after a stall.
    /// Streams outlast a lapse, so full buffers would otherwise end the lease again and again.
    pub(crate) fn lengthen_lease(&mut self, id: Id) {
        if !self.net.wires.is_empty() {
            let longest = 2 * self.net.timing.lease;
            let asked = &mut self.node(id).raft.asked;
            *asked = Timing::of_lease((asked.lease * 3 / 2).min(longest).max(asked.lease));
        }
    }

    /// Sends so many bytes. Returns the time that the distance adds to their way.
    pub(crate) fn travel(&mut self, from: Id, to: Id, len: usize) -> Us {
        let way = (from % MACHINE, to % MACHINE);
        let Some(mut wire) = self.net.wires.remove(&way) else {
            return 0;
        };
        let (now, link) = (Duration::from_micros(self.now), wire.link);
        let arrival = wire.send(now, len, || self.random(0..1_000_000) as f64 / 1e6);
        self.net.wires.insert(way, wire);
        let Some(arrival) = arrival else {
            self.count("packets that are sent again");
            let queued = link.narrow.map(|n| n.buffer + n.time_for(len));
            return RETRANSMISSION + us(3 * link.delay + queued.unwrap_or_default());
        };
        us(arrival - now)
    }

    /// Returns how much later than a majority the farthest voter responds to a node.
    pub(crate) fn lateness(&self, id: Id) -> Duration {
        let wire = |voter: Id| self.net.wires.get(&(id % MACHINE, voter % MACHINE));
        let round_trip = |voter| wire(voter).map_or(Duration::ZERO, |wire| 2 * wire.link.delay);
        let voters = self.nodes[&id].raft.voters();
        let mut times: Vec<Duration> = voters.into_iter().map(round_trip).collect();
        times.sort_unstable();
        (times.last()).map_or(Duration::ZERO, |last| *last - times[times.len() / 2])
    }

    /// Sends a request to some nodes. Returns the time until a quorum of them has responded.
    pub(crate) fn quorum_round_trip(&mut self, id: Id, sets: &Sets, nodes: &BTreeSet<Id>) -> Us {
        let mut round_trip =
            |other: Id| self.travel(id, other, MESSAGE_LEN) + self.travel(other, id, MESSAGE_LEN);
        let times: BTreeSet<(Us, Id)> = nodes.iter().map(|n| (round_trip(*n), *n)).collect();
        let mut responded = BTreeSet::new();
        let last = times.into_iter().find(|(_, node)| {
            responded.insert(*node);
            is_quorum(sets, &responded)
        });
        last.map_or(0, |(time, _)| time)
    }
}
