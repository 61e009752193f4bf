//! Decides which voter should have the primary's role.
//!
//! The preferred region counts first, then the priority, then the home, then the round trip to a
//! majority. That round trip is what each `quorum` commit costs.

use std::cmp::Reverse;
use std::time::Duration;

/// A move must save this much, and a tenth of the round trip. So noise never moves the role.
pub(crate) const LEAST_GAIN: Duration = Duration::from_millis(15);

/// Whether a node is in the preferred region, its priority, and whether it is in the home region.
pub type Preference = (bool, u32, bool);

/// A voter that could be the primary.
#[derive(Debug, Clone, Copy)]
pub struct Voter {
    pub id: u64,
    pub preference: Preference,
    /// The round trip within which it hears from a majority, if that is known.
    pub to_majority: Option<Duration>,
}

/// The voter that should get the role, and why.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Move {
    Preferred(u64),
    Home(u64),
    Nearer(u64),
}

impl Move {
    pub fn voter(self) -> u64 {
        let (Move::Preferred(id) | Move::Home(id) | Move::Nearer(id)) = self;
        id
    }

    /// Returns how long the voter must have been the better one.
    pub fn delay(self) -> Duration {
        match self {
            Move::Preferred(_) => Duration::from_secs(5),
            // A rolling deploy may have yet to restart the node at home.
            Move::Home(_) => Duration::from_secs(60),
            // Voters report their round trips every five seconds.
            Move::Nearer(_) => Duration::from_secs(15),
        }
    }
}

/// Returns the best of the other voters, if the role should move there.
pub fn choose(primary: &Voter, others: impl Iterator<Item = Voter>) -> Option<Move> {
    let best = best(others)?;
    if best.preference != primary.preference {
        let (region, priority, _) = primary.preference;
        return match best.preference {
            it if it < primary.preference => None,
            it if it == (region, priority, true) => Some(Move::Home(best.id)),
            _ => Some(Move::Preferred(best.id)),
        };
    }
    let own = primary.to_majority?;
    let gain = own.saturating_sub(best.to_majority?);
    (gain >= LEAST_GAIN.max(own / 10)).then_some(Move::Nearer(best.id))
}

/// Returns the voter that suits best. Of two that are about equally far, it is always the same.
pub fn best(voters: impl Iterator<Item = Voter>) -> Option<Voter> {
    let voters: Vec<Voter> = voters.collect();
    let preference = voters.iter().map(|voter| voter.preference).max()?;
    let preferred = || voters.iter().filter(|v| v.preference == preference);
    let nearest = preferred().filter_map(|voter| voter.to_majority).min();
    let is_near = |voter: &&Voter| match (voter.to_majority, nearest) {
        (Some(trip), Some(nearest)) => trip < nearest + LEAST_GAIN / 3,
        (trip, _) => trip == nearest,
    };
    preferred()
        .filter(is_near)
        .min_by_key(|voter| Reverse(voter.id))
        .copied()
}

#[cfg(test)]
mod tests {
    use super::Move::{Nearer, Preferred};
    use super::*;

    fn voter((id, priority, ms): (u64, u32, u64)) -> Voter {
        Voter {
            id,
            preference: (false, priority, false),
            to_majority: (ms > 0).then(|| Duration::from_millis(ms)),
        }
    }

    #[test]
    fn the_role_moves_for_a_preference_or_a_real_gain() {
        for (primary, others, expected) in [
            ((1, 0, 168), [(2, 0, 95), (3, 0, 120)], Some(Nearer(2))),
            ((1, 0, 168), [(2, 0, 95), (3, 0, 96)], Some(Nearer(3))),
            ((1, 0, 172), [(2, 0, 168), (3, 0, 156)], None),
            ((1, 0, 14), [(2, 0, 1), (3, 0, 1)], None),
            ((1, 0, 0), [(2, 0, 1), (3, 0, 1)], None),
            ((1, 0, 200), [(2, 0, 0), (3, 0, 0)], None),
            ((1, 0, 200), [(2, 0, 100), (3, 0, 0)], Some(Nearer(2))),
            ((1, 1, 300), [(2, 0, 20), (3, 0, 20)], None),
            ((1, 0, 20), [(2, 1, 300), (3, 0, 10)], Some(Preferred(2))),
            ((1, 0, 20), [(2, 1, 0), (3, 0, 10)], Some(Preferred(2))),
            ((1, 1, 300), [(2, 1, 200), (3, 0, 20)], Some(Nearer(2))),
        ] {
            let chosen = choose(&voter(primary), others.map(voter).into_iter());
            assert_eq!(chosen, expected, "{primary:?} {others:?}");
        }
    }

    #[test]
    fn the_home_counts_more_than_distance_and_less_than_the_users_preference() {
        let home = Voter {
            preference: (false, 0, true),
            ..voter((1, 0, 200))
        };
        let (near, preferred) = (voter((2, 0, 10)), voter((3, 1, 300)));
        assert_eq!(choose(&home, [near].into_iter()), None);
        assert_eq!(choose(&near, [home].into_iter()), Some(Move::Home(1)));
        assert_eq!(choose(&home, [preferred].into_iter()), Some(Preferred(3)));
        assert_eq!(choose(&preferred, [home].into_iter()), None);
    }
}
