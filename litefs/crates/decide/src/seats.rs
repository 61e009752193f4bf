//! Decides which nodes vote, which stand by, and which are dropped.
//!
//! - The number of voters is odd. A fourth or sixth voter would raise the majority, and the cluster
//!   would survive no more failures than before. Two nodes both vote, so that `quorum` has two
//!   copies.
//! - A witness votes only to make the number odd.
//! - A voter that is absent gives its vote up, unless fewer than three voters would remain.
//! - A new node gets a vote, and the node that has run longest stands by. Platforms replace old
//!   machines by new ones, so the new ones are then a majority before the old ones stop.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

/// With fewer voters, the cluster survives no failure.
const ENOUGH: usize = 3;

/// A node's place in the cluster now.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Seat {
    Standby,
    Voter,
    /// It is no member, and asks to become one.
    Asking,
}

/// What the primary knows of a node. Later is better.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fitness {
    /// It is no candidate.
    Unwilling,
    /// It has lost what it had acknowledged, and has not caught up since.
    Reverted,
    /// It has been silent for a while, or has said that it stops.
    Absent,
    /// It has missed a question, has not caught up since its start, or its disk is ill.
    Doubtful,
    Fit,
}

/// A member, or a node that asks to become one.
#[derive(Debug, Clone, Copy)]
pub struct Node {
    pub id: u64,
    pub seat: Seat,
    pub fitness: Fitness,
    pub is_witness: bool,
    /// It is the primary, or is about to get the role.
    pub is_needed: bool,
    /// Whether it is in the preferred region, and its priority.
    pub preference: (bool, u32),
    /// How long its process has run.
    pub uptime: Duration,
    /// How long the primary has not heard it.
    pub silence: Duration,
}

/// The members that a cluster should have.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Seats {
    pub voters: BTreeSet<u64>,
    pub standbys: BTreeSet<u64>,
}

impl Node {
    fn may_vote(&self) -> bool {
        match self.fitness {
            Fitness::Fit => true,
            Fitness::Doubtful => self.seat == Seat::Voter,
            _ => false,
        }
    }

    /// Returns whether it stays a member if it has no vote.
    fn may_stand_by(&self) -> bool {
        match self.fitness {
            Fitness::Fit => true,
            Fitness::Doubtful | Fitness::Reverted => self.seat != Seat::Asking,
            Fitness::Absent | Fitness::Unwilling => false,
        }
    }

    fn rank(&self) -> impl Ord + use<> {
        let standing = (self.is_needed, self.fitness, self.preference, self.seat);
        Reverse((standing, Reverse(self.uptime), self.id))
    }
}

/// Chooses the next members. `nodes` has the primary, which is fit and needed.
pub fn plan(nodes: &[Node]) -> Seats {
    let mut able: Vec<&Node> = nodes.iter().filter(|node| node.may_vote()).collect();
    able.sort_by_key(|node| node.rank());
    let (witnesses, mut voters): (Vec<&Node>, Vec<&Node>) =
        able.into_iter().partition(|node| node.is_witness);
    let present = || nodes.iter().filter(|node| node.seat == Seat::Voter);
    if present().count() == 1 {
        // The lease of a lone voter allows one new voter at a time.
        voters.truncate(2);
    } else if voters.len().is_multiple_of(2) {
        match witnesses.first() {
            Some(witness) => voters.push(witness),
            None if voters.len() > ENOUGH => drop(voters.pop()),
            None => {}
        }
    }
    if voters.len() < ENOUGH {
        let is_left_out = |node: &&Node| voters.iter().all(|voter| voter.id != node.id);
        let rest = present().filter(|node| node.fitness >= Fitness::Absent);
        let mut rest: Vec<&Node> = rest.filter(is_left_out).collect();
        // Without a new voter nothing is gained, and a cluster that stops as a whole stays as it
        // is.
        if voters.iter().any(|node| node.seat != Seat::Voter) {
            rest.sort_by_key(|node| (Reverse(node.fitness), node.silence));
            rest.truncate(ENOUGH - voters.len());
        }
        voters.extend(rest);
    }
    // The next voters must be able to agree to the change.
    if margin(
        voters.len(),
        voters.iter().filter(|node| node.may_vote()).count(),
    ) < 0
    {
        voters = present().collect();
    }
    let voters: BTreeSet<u64> = voters.iter().map(|node| node.id).collect();
    let others = nodes.iter().filter(|node| !voters.contains(&node.id));
    // A node that a lone voter cannot take yet keeps asking.
    let is_next = |node: &Node| voters.len() < ENOUGH && node.seat == Seat::Asking;
    let standbys = others.filter(|node| node.may_stand_by() && !is_next(node));
    Seats {
        standbys: standbys.map(|node| node.id).collect(),
        voters,
    }
}

/// Returns how many more voters may fail before no majority is left. It is negative without one.
pub fn margin(voter_count: usize, answering_count: usize) -> i64 {
    let count = |n: usize| i64::try_from(n).unwrap_or(i64::MAX);
    count(answering_count) - count(voter_count / 2 + 1)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Reads nodes 1, 2, ... from words. Node 1 is the primary, and lower ids have run longer.
    ///
    /// `v`oter, `s`tandby or `a`sking; then `w`itness, `-` absent, `?` doubtful, `<` reverted,
    /// `x` unwilling, `!` needed, `+` preferred.
    fn nodes(words: &str) -> Vec<Node> {
        let node = |(word, id): (&str, u64)| Node {
            id,
            seat: match &word[..1] {
                "v" => Seat::Voter,
                "s" => Seat::Standby,
                _ => Seat::Asking,
            },
            fitness: match () {
                () if word.contains('-') => Fitness::Absent,
                () if word.contains('?') => Fitness::Doubtful,
                () if word.contains('<') => Fitness::Reverted,
                () if word.contains('x') => Fitness::Unwilling,
                () => Fitness::Fit,
            },
            is_witness: word.contains('w'),
            is_needed: id == 1 || word.contains('!'),
            preference: (word.contains('+'), 0),
            uptime: Duration::from_secs(100 - id),
            silence: Duration::from_secs(id),
        };
        words.split(' ').zip(1..).map(node).collect()
    }

    fn seat_of(seats: &Seats, id: u64) -> Option<Seat> {
        let voter = seats.voters.contains(&id).then_some(Seat::Voter);
        voter.or(seats.standbys.contains(&id).then_some(Seat::Standby))
    }

    #[test]
    fn the_voters_stay_odd_and_at_least_three() {
        for (before, after) in [
            ("v", "v"),
            ("v a a", "v . v"),
            ("v v a", "v v v"),
            ("v aw", "v ."),
            ("v v aw", "v v v"),
            // A new node takes the vote of the oldest, unless that is preferred.
            ("v v v a", "v s v v"),
            ("v v+ v a", "v v s v"),
            ("v v+ v+ a", "v v v s"),
            ("v s v v a", "v v v v v"),
            ("v v v a a a", "v s v v v v"),
            ("v v v a?", "v v v ."),
            ("v v v s", "v v v s"),
            ("v v v s!", "v s v v"),
            ("v v v? a", "v v s v"),
            ("v v v? s", "v v s v"),
            ("v v v? s?", "v v v s"),
            // Absent nodes.
            ("v v v-", "v v v"),
            ("v v v- s", "v v . v"),
            ("v v v s-", "v v v ."),
            ("v v v v v-", "v s v v ."),
            ("v v v v- v-", "v v v . ."),
            ("v v v- v- v-", "v v v v v"),
            ("v v- v- a", "v v . v"),
            // Witnesses.
            ("v v vw a", "v v s v"),
            ("v v- vw", "v v v"),
            ("v v- vw a", "v . v v"),
            ("v v v- sw", "v v . v"),
            ("v v vw- aw", "v v . v"),
            // Nodes that must not vote.
            ("v v vx", "v v ."),
            ("v v v<", "v v s"),
            ("v v- vx", "v v v"),
            ("v v v< s", "v v s v"),
        ] {
            let nodes = nodes(before);
            let seats = plan(&nodes);
            let word = |node: &Node| match seat_of(&seats, node.id) {
                Some(Seat::Voter) => "v",
                Some(_) => "s",
                None => ".",
            };
            let words: Vec<&str> = nodes.iter().map(word).collect();
            assert_eq!(words.join(" "), after, "after {before}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            cases: 4000,
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn changes_come_to_an_end_and_give_votes_only_to_fit_nodes(
            others in "( [vvsa]w?[-?<x+]?){0,7}"
        ) {
            let mut nodes = nodes(&format!("v{others}"));
            for round in 0.. {
                let seats = plan(&nodes);
                prop_assert!(seats.voters.contains(&1));
                for node in nodes.iter().filter(|node| seats.voters.contains(&node.id)) {
                    prop_assert!(node.seat == Seat::Voter || node.fitness == Fitness::Fit);
                    let is_unchanged = |n: &Node| seats.voters.contains(&n.id) == (n.seat == Seat::Voter);
                    prop_assert!(node.fitness >= Fitness::Absent || nodes.iter().all(is_unchanged));
                }
                let now = |node: &Node| Some(node.seat).filter(|seat| *seat != Seat::Asking);
                if nodes.iter().all(|node| seat_of(&seats, node.id) == now(node)) {
                    break;
                }
                prop_assert!(round < 3, "{nodes:?}");
                nodes.retain_mut(|node| {
                    let seat = seat_of(&seats, node.id);
                    let was_asking = node.seat == Seat::Asking;
                    node.seat = seat.unwrap_or(node.seat);
                    seat.is_some() || was_asking
                });
            }
        }
    }

    #[test]
    fn the_margin_counts_the_voters_beyond_a_majority() {
        let margins = [(1, 1), (2, 2), (3, 3), (3, 2), (3, 1), (5, 5)];
        let margins = margins.map(|(all, answering)| margin(all, answering));
        assert_eq!(margins, [0, 0, 1, 0, -1, 2]);
    }
}
