//! Decides in which region the primary is at home.
//!
//! A home costs the mean round trip of the requests that need the primary. A write adds the round
//! trip to the nearest other voter. Each move restarts programs and closes sockets, so the home
//! does not follow the sun: only whole days count.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::placement::LEAST_GAIN;

/// A period lasts a day, and until it has so many requests.
const PERIOD: Duration = Duration::from_hours(24);
const LEAST_COUNT: u64 = 1000;
/// Another home must save one part in so many. At most that part of the requests may come from
/// regions whose distances are unknown.
const PARTS: u32 = 5;

/// The requests that needed the primary, and the writes among them, by the region of their entry.
pub type Demand = BTreeMap<String, (u64, u64)>;

/// The regions that have candidates.
#[derive(Debug, Default)]
pub struct Distances {
    /// The round trips from each to the others.
    pub trips: BTreeMap<String, BTreeMap<String, Duration>>,
    /// The regions of `voter_selection::core_regions`. It is empty while all members vote.
    pub core: BTreeSet<String>,
}

/// A region that would serve the same requests sooner.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Better {
    pub region: String,
    /// The mean time that a request would save.
    pub gain: Duration,
}

pub fn add(sum: &mut Demand, more: &Demand) {
    for (region, (count, write_count)) in more {
        let counts = sum.entry(region.clone()).or_default();
        *counts = (counts.0 + count, counts.1 + write_count);
    }
}

fn total(demand: &Demand) -> u64 {
    demand.values().map(|(count, _)| count).sum()
}

/// Returns whether a period has lasted long enough to move the home.
pub fn is_period_over(length: Duration, demand: &Demand) -> bool {
    length >= PERIOD && total(demand) >= LEAST_COUNT
}

/// Returns the mean time on the network with the primary in `home`, if that is known.
pub fn cost(home: &str, demand: &Demand, distances: &Distances) -> Option<Duration> {
    let trips = distances.trips.get(home)?;
    let core = &distances.core;
    let may_vote = |region: &str| core.is_empty() || core.contains(home) || core.contains(region);
    let voting = trips.iter().filter(|(region, _)| may_vote(region));
    let to_neighbour = voting.map(|(_, trip)| trip.as_micros()).min()?;
    let (mut sum, mut known_count) = (0, 0);
    for (region, (count, write_count)) in demand {
        if distances.trips.contains_key(region) {
            let trip = match region == home {
                true => 0,
                false => trips.get(region)?.as_micros(),
            };
            sum += trip * u128::from(*count) + to_neighbour * u128::from(*write_count);
            known_count += count;
        }
    }
    let mean = u64::try_from(sum.checked_div(known_count.into())?).ok()?;
    let is_known = (total(demand) - known_count) * u64::from(PARTS) <= total(demand);
    is_known.then(|| Duration::from_micros(mean))
}

/// Returns the best region, if it saves a fifth and [`LEAST_GAIN`] against `home`.
pub fn better(home: &str, demand: &Demand, distances: &Distances) -> Option<Better> {
    let now = cost(home, demand, distances)?;
    let costs = (distances.trips.keys()).filter_map(|it| Some((cost(it, demand, distances)?, it)));
    let (least, region) = costs.min()?;
    let (region, gain) = (region.clone(), now.saturating_sub(least));
    (gain >= LEAST_GAIN.max(now / PARTS)).then_some(Better { region, gain })
}

#[cfg(test)]
mod tests {
    use super::*;

    const REGIONS: [&str; 6] = ["iad", "ord", "lhr", "fra", "sin", "syd"];

    fn distances() -> Distances {
        let region = |name: &str| name.parse::<litefs_wan::Region>().unwrap();
        let from = |from: &str| {
            let others = REGIONS.iter().filter(|to| **to != from);
            let trips = others.map(|to| (to.to_string(), region(from).round_trip(region(to))));
            (from.to_owned(), trips.collect())
        };
        Distances {
            trips: REGIONS.map(from).into(),
            ..Distances::default()
        }
    }

    fn writes(counts: &[(&str, u64)]) -> Demand {
        (counts
            .iter()
            .map(|(region, n)| (region.to_string(), (*n, *n))))
        .collect()
    }

    /// Returns the hour and the new home of each move in a week.
    fn week(first: &str, at: impl Fn(u64) -> Demand) -> Vec<(u64, String)> {
        let (mut moves, mut demand, mut since) = (vec![(0, first.to_owned())], Demand::new(), 0);
        for hour in 1..=7 * 24 {
            add(&mut demand, &at(hour));
            if is_period_over(Duration::from_hours(hour - since), &demand) {
                let better = better(&moves.last().unwrap().1, &demand, &distances());
                moves.extend(better.map(|it| (hour, it.region)));
                (demand, since) = (Demand::new(), hour);
            }
        }
        moves.split_off(1)
    }

    #[test]
    fn writers_that_follow_the_sun_move_the_home_at_most_once() {
        for (first, rate) in REGIONS.into_iter().flat_map(|it| [(it, 30), (it, 5000)]) {
            let awake = |hour: u64| REGIONS[usize::try_from(hour / 4 % 6).unwrap()];
            let moves = week(first, |hour| writes(&[(awake(hour), rate + hour * 7 % 11)]));
            assert!(moves.len() <= 1, "from {first}: {moves:?}");
        }
    }

    #[test]
    fn the_home_follows_within_two_days_when_writers_move_for_good() {
        for left_at in 24..48 {
            let most = |hour| if hour > left_at { "fra" } else { "iad" };
            let moves = week("iad", |hour| writes(&[(most(hour), 90), ("ord", 10)]));
            assert!(
                matches!(&moves[..], [(hour, to)] if *hour <= left_at + 48 && to == "fra"),
                "{moves:?}"
            );
        }
    }

    #[test]
    fn few_requests_a_small_gain_or_unknown_distances_move_nothing() {
        assert_eq!(week("iad", |_| writes(&[("fra", 5)])), []);
        assert_eq!(week("lhr", |_| writes(&[("fra", 70), ("lhr", 30)])), []);
        assert_eq!(week("iad", |_| writes(&[("fra", 70), ("gru", 30)])), []);
    }

    #[test]
    fn the_home_does_not_move_to_a_region_whose_neighbour_would_get_no_vote() {
        let (demand, mut distances) = (writes(&[("lhr", 70), ("iad", 30)]), distances());
        assert_eq!(better("iad", &demand, &distances).unwrap().region, "lhr");
        distances.core = ["iad", "ord", "syd"].map(String::from).into();
        assert_eq!(better("iad", &demand, &distances), None);
    }
}
