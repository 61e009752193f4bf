//! Where the nodes of a run are, and how good the links between them are. Both hold for the whole
//! run, and its faults come on top.

use std::fmt;
use std::time::Duration;

use clap::ValueEnum;
use litefs_wan::{Link, Narrow, Network, Region};

use crate::dice::Dice;

const JITTER: Duration = Duration::from_millis(30);
const LOSS: f64 = 0.005;
const NARROW: Narrow = Narrow {
    mbit_per_second: 10.0,
    buffer: Duration::from_millis(300),
};
/// A vote, the fence, a fetch, a new connection with TLS and a commit take so many round trips.
const ROUND_TRIPS: u32 = 8;

/// The quality of all links between regions, apart from their delay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Links {
    /// Nothing.
    Clean,
    /// Each packet is up to 30 ms late.
    Jitter,
    /// One packet in 200 is lost.
    Lossy,
    /// 10 Mbit/s, behind a buffer of 300 ms.
    Narrow,
    /// All three.
    Rough,
}

impl Links {
    pub(crate) fn draw(dice: &mut Dice) -> Links {
        dice.one(Links::value_variants()).unwrap_or(Links::Clean)
    }

    fn have(self, kind: Links) -> bool {
        self == kind || self == Links::Rough
    }
}

/// The places of a run. More nodes than regions begin again with the first region.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Distance {
    pub(crate) regions: Vec<Region>,
    pub(crate) links: Links,
}

impl Distance {
    pub(crate) fn region(&self, place: usize) -> Region {
        self.regions[place % self.regions.len()]
    }

    fn link(&self, a: usize, b: usize) -> Link {
        self.between(self.region(a), self.region(b))
    }

    pub(crate) fn between(&self, from: Region, to: Region) -> Link {
        let mut link = Link::between(from, to);
        if self.links.have(Links::Jitter) {
            link.jitter = JITTER;
        }
        if self.links.have(Links::Lossy) {
            link.loss = LOSS;
        }
        link.narrow = self.links.have(Links::Narrow).then_some(NARROW);
        link
    }

    /// Makes the hosts of the machines, and a last one for users, which is next to all of them.
    pub(crate) fn network(
        &self,
        host_count: usize,
        place_count: usize,
        seed: u64,
    ) -> std::io::Result<Network> {
        let network = Network::new(host_count + 1, seed)?;
        for (a, b) in pairs(host_count) {
            network.set_link(a, b, self.link(a % place_count, b % place_count));
        }
        Ok(network)
    }

    /// Returns what the slowest link may add to a failover and the commit after it.
    ///
    /// A narrow link has a full buffer, and carries the largest commit twice: once for the fetch,
    /// and once for the commit.
    pub(crate) fn allowance(&self, largest_commit_len: usize) -> Duration {
        let of_link = |(a, b)| {
            let link = self.link(a, b);
            let queued = |n: Narrow| ROUND_TRIPS * n.buffer + 2 * n.time_for(largest_commit_len);
            let queued = link.narrow.map(queued).unwrap_or_default();
            ROUND_TRIPS * 2 * (link.delay + link.jitter) + queued
        };
        let all = pairs(self.regions.len()).map(of_link);
        all.max().unwrap_or_default()
    }
}

fn pairs(count: usize) -> impl Iterator<Item = (usize, usize)> {
    (0..count).flat_map(|a| (0..a).map(move |b| (a, b)))
}

impl fmt::Display for Distance {
    /// As arguments of the suite.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let regions: Vec<String> = self.regions.iter().map(Region::to_string).collect();
        let links = format!("{:?}", self.links).to_lowercase();
        write!(f, "--regions {} --links {links}", regions.join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_allowance_follows_the_slowest_link() {
        let allowance = |regions: [&str; 3], links, len| {
            let regions = regions.map(|name| name.parse().unwrap()).into();
            Distance { regions, links }.allowance(len).as_millis()
        };
        let (near, far) = (["iad", "ord", "yyz"], ["iad", "fra", "sin"]);
        assert_eq!(allowance(near, Links::Clean, 0), 8 * 22);
        assert_eq!(allowance(far, Links::Clean, 1_250_000), 8 * 236);
        assert_eq!(allowance(far, Links::Rough, 1_250_000), 8 * 596 + 2000);
    }
}
