//! Decides which nodes vote, which stand by, and which are dropped.
//!
//! - The number of voters is odd. A fourth or sixth voter would raise the majority, and the cluster
//!   would survive no more failures than before. Two nodes both vote, so that `quorum` has two
//!   copies.
//! - A witness votes only to make the number odd.
//! - A voter that is absent gives its vote up, unless fewer than three voters would remain.
//! - A node whose release has never served stands by, because its platform may destroy it without a
//!   warning. It votes only as the primary, or in one of three seats that no other node can fill.
//! - With [`Layout::All`], a new node gets a vote, and the node that has run longest stands by.
//!   Platforms replace old machines by new ones, so the new ones are then a majority before the old
//!   ones stop, if they have as many regions and none had to stand by before the others came.
//!   `near` has the rules of the other layout.
//!
//! INV-ELECT-5: while candidates in three regions may vote, no region has a majority of the votes.

mod near;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

pub use self::near::core_regions;
use litefs_mutation::mutated;

use crate::placement::Preference;

/// With fewer voters, the cluster survives no failure.
const ENOUGH: usize = 3;

/// How many candidates vote (`lease.layout`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Layout {
    /// As many as the rules allow.
    All,
    /// Three, near the primary.
    Near,
}

/// A node's place in the cluster now.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MemberKind {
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
#[derive(Debug, Clone)]
pub struct Node {
    pub id: u64,
    pub kind: MemberKind,
    pub fitness: Fitness,
    pub is_witness: bool,
    /// It is the primary, or is about to get the role.
    pub is_needed: bool,
    pub preference: Preference,
    /// A node without one is a region of its own.
    pub region: String,
    /// The primary's round trip to it, once that is measured.
    pub round_trip: Option<Duration>,
    pub machine: Machine,
    /// It neither drains nor is ill, so it could take the role.
    pub is_well: bool,
    /// How long the primary has not heard it.
    pub silence: Duration,
}

/// The age, the uptime and the release of a node's machine.
#[derive(Debug, Clone, Default)]
pub struct Machine {
    /// How long ago it first started with its data directory.
    pub age: Duration,
    /// How long its process has run. In its first run, that is its age.
    pub uptime: Duration,
    /// The release of its program, if that is known.
    pub release: Option<String>,
    pub standing: Standing,
}

/// How a machine's release stands in the cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Standing {
    /// The machine takes no part in deploys, or has not answered.
    #[default]
    Untold,
    /// It has never served.
    Untried,
    /// Another release has replaced it.
    Former,
    Current,
}

impl Machine {
    fn is_in_first_run(&self) -> bool {
        self.uptime >= self.age
    }

    /// Returns whether another release than this machine's is known to serve.
    fn is_beside_current(&self) -> bool {
        matches!(self.standing, Standing::Untried | Standing::Former)
    }
}

/// The members that a cluster should have.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Selection {
    pub voters: BTreeSet<u64>,
    pub standbys: BTreeSet<u64>,
}

impl Node {
    fn may_vote(&self) -> bool {
        match self.fitness {
            Fitness::Fit => true,
            Fitness::Doubtful => self.kind == MemberKind::Voter,
            _ => false,
        }
    }

    /// Returns whether it stays a member if it has no vote.
    fn may_stand_by(&self) -> bool {
        match self.fitness {
            Fitness::Fit => true,
            Fitness::Doubtful | Fitness::Reverted => self.kind != MemberKind::Asking,
            Fitness::Absent | Fitness::Unwilling => false,
        }
    }

    fn is_untried(&self) -> bool {
        self.machine.standing == Standing::Untried && !self.is_needed
    }

    /// Returns its preference. Only a node with the current release gets the role for that.
    fn wish(&self) -> Preference {
        match self.machine.is_beside_current() {
            true => Preference::default(),
            false => self.preference,
        }
    }

    fn shares_region(&self, other: &Node) -> bool {
        self.id == other.id
            || !self.region.is_empty() && self.region == other.region && !mutated!(RegionsIgnored)
    }

    /// Counts the nodes that are in its region.
    fn count_beside(&self, nodes: &[&Node]) -> usize {
        nodes.iter().filter(|it| it.shares_region(self)).count()
    }

    fn rank(&self) -> impl Ord + use<> {
        let is_current = !self.machine.is_beside_current();
        let standing = (
            self.is_needed,
            self.fitness,
            self.wish(),
            is_current,
            self.kind,
        );
        Reverse((
            !self.is_witness,
            standing,
            Reverse(self.machine.uptime),
            self.id,
        ))
    }
}

fn region_count(nodes: &[&Node]) -> usize {
    let is_first = |index: &usize| nodes[*index].count_beside(&nodes[..*index]) == 0;
    (0..nodes.len()).filter(is_first).count()
}

/// Takes up to `count` nodes in their order: at most `per_region` of a region, and one witness.
fn take<'a>(able: &[&'a Node], count: usize, per_region: usize) -> Vec<&'a Node> {
    let mut voters: Vec<&Node> = Vec::new();
    for node in able {
        let has_room = voters.len() < count && node.count_beside(&voters) < per_region;
        if node.is_needed || has_room && !voters.iter().any(|it| it.is_witness) {
            voters.push(node);
        }
    }
    voters
}

/// Returns the largest odd number of voters of which no region has the majority (INV-ELECT-5).
/// In fewer than three regions there is none, and the regions do not count.
fn most<'a>(able: &[&'a Node]) -> Option<Vec<&'a Node>> {
    let largest = |per_region: fn(usize) -> usize| {
        let counts = (ENOUGH..=able.len()).filter(|count| count % 2 == 1);
        counts.rev().find_map(|count| {
            Some(take(able, count, per_region(count))).filter(|it| it.len() == count)
        })
    };
    // A witness confirms no commit, so it cannot stand in for a third region.
    let candidates = Vec::from_iter(able.iter().copied().filter(|node| !node.is_witness));
    match region_count(&candidates) {
        ENOUGH.. => largest(|count| count / 2),
        _ => largest(|count| count),
    }
}

/// Returns the nodes that may get a vote, the best first.
fn able(nodes: &[Node], may_fill: impl Fn(&Node) -> bool) -> Vec<&Node> {
    let all = nodes.iter().filter(|node| node.may_vote());
    let (mut untried, mut able): (Vec<&Node>, Vec<&Node>) = all.partition(|node| node.is_untried());
    untried.retain(|node| may_fill(node));
    untried.sort_by_key(|node| (node.kind != MemberKind::Voter, node.rank()));
    untried.truncate(ENOUGH.saturating_sub(able.len()));
    able.extend(untried);
    able.sort_by_key(|node| node.rank());
    able
}

/// Chooses the next members. `nodes` has the primary, which is fit and needed.
pub fn plan(nodes: &[Node], layout: Layout) -> Selection {
    let present = || nodes.iter().filter(|node| node.kind == MemberKind::Voter);
    // One or two voters depend on each further one. A voter that a deploy has restarted stays.
    let may_fill = |node: &Node| {
        !node.is_untried()
            || present().count() >= ENOUGH
            || node.kind == MemberKind::Voter && !node.machine.is_in_first_run()
    };
    let able = able(nodes, may_fill);
    let candidates = || able.iter().copied().filter(|node| !node.is_witness);
    let chosen = match layout {
        // The lease of a lone voter allows one new voter at a time.
        _ if present().count() == 1 => None,
        Layout::All => most(&able),
        Layout::Near => near::three(nodes, &able),
    };
    let mut voters = chosen.unwrap_or_else(|| candidates().take(2).collect());
    // A handoff within a region needs two voters there. A fourth voter denies them the majority.
    if voters.len() == ENOUGH && region_count(&voters) == 2 {
        voters.extend(candidates().find(|node| node.count_beside(&voters) == 0));
    }
    if voters.len() < ENOUGH {
        let is_left_out = |node: &&Node| voters.iter().all(|voter| voter.id != node.id);
        let rest = present().filter(|node| node.fitness >= Fitness::Absent && may_fill(node));
        let mut rest: Vec<&Node> = rest.filter(is_left_out).collect();
        // Without a new voter nothing is gained, and a cluster that stops as a whole stays as it
        // is.
        if voters.iter().any(|node| node.kind != MemberKind::Voter) {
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
    let is_next = |node: &Node| {
        voters.len() < ENOUGH && node.kind == MemberKind::Asking && !node.is_untried()
    };
    let standbys = others.filter(|node| node.may_stand_by() && !is_next(node));
    Selection {
        standbys: standbys.map(|node| node.id).collect(),
        voters,
    }
}

/// Returns how many more voters may fail before no majority is left. It is negative without one.
pub fn margin(voter_count: usize, answering_count: usize) -> i64 {
    let count = |n: usize| i64::try_from(n).unwrap_or(i64::MAX);
    count(answering_count) - count(voter_count / 2 + 1)
}
