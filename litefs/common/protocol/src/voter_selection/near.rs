//! Chooses three voters near the primary.
//!
//! A platform kills machines together and without a warning. When it scales down, it kills those
//! that it added. After a blue-green deploy, it kills those of the former release. In both cases
//! the *core* stays: the three oldest machines of the current release.
//!
//! So the core keeps two of the three votes. The third may go to a nearer machine, which is all
//! that a commit waits for.
//!
//! While one of the three is down, all added machines may tie for its place. Any of them may be
//! killed, so the other two keep their votes.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use litefs_mutation::mutated;

use super::{ENOUGH, Fitness, Machine, MemberKind, Node, Standing, region_count};
use crate::placement::LEAST_GAIN;

/// One command makes its machines in any order, within a minute. In a young cluster a second
/// command may follow sooner. So machines count as equally old if they are apart by a hundredth of
/// their age, within these bounds.
const TOGETHER: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(60)];

/// Returns the best three voters. The first of `able` is needed.
pub(super) fn three<'a>(nodes: &[Node], able: &[&'a Node]) -> Option<Vec<&'a Node>> {
    let (first, others) = able.split_first()?;
    let (core, mut pair) = (oldest(nodes, ENOUGH), oldest(nodes, ENOUGH - 1));
    if core.len() <= ENOUGH || pair.len() >= ENOUGH {
        pair.clear();
    }
    let all = others.iter().enumerate().flat_map(|(index, second)| {
        (others[index + 1..].iter()).map(move |third| [*first, *second, *third])
    });
    // Witnesses come last, and only one may vote.
    let all = all.filter(|[_, second, _]| !second.is_witness);
    all.max_by_key(|voters| merit(*voters, &core, &pair))
        .map(Vec::from)
}

/// Returns the `count` oldest machines of the current release, and those made together with them.
fn oldest(nodes: &[Node], count: usize) -> BTreeSet<u64> {
    // After each failover, the far standbys are doubtful for a moment.
    let able = Vec::from_iter(
        nodes
            .iter()
            .filter(|it| it.fitness >= Fitness::Doubtful && !it.is_witness),
    );
    let is_untold = |node: &&Node| {
        node.machine.standing == Standing::Untold && node.machine.age < Duration::MAX
    };
    let green = green_release(&able).filter(|_| able.iter().any(is_untold));
    let is_current = |node: &Node| {
        !node.machine.is_beside_current()
            && (green.is_none() || node.machine.release.as_ref() == green)
    };
    let mut ranks = Vec::from_iter(able.iter().map(|node| (is_current(node), node.machine.age)));
    ranks.sort_unstable_by_key(|rank| Reverse(*rank));
    let (is_last_current, age) = ranks.get(count - 1).copied().unwrap_or_default();
    let least_age = age.saturating_sub((age / 100).clamp(TOGETHER[0], TOGETHER[1]));
    let is_core =
        |node: &Node| (is_current(node), node.machine.age) >= (is_last_current, least_age);
    let core = able
        .iter()
        .filter(|node| is_core(node) || mutated!(AgeIgnored));
    core.map(|node| node.id).collect()
}

/// Guesses the current release where nodes take no part in deploys: a new machine has brought it
/// while another release was running. A rolling deploy has none, because it only restarts machines.
fn green_release<'a>(nodes: &[&'a Node]) -> Option<&'a String> {
    let machines = || nodes.iter().map(|node| &node.machine);
    let is_green = |new: &&Machine| {
        new.is_in_first_run()
            && !new.is_beside_current()
            && machines().any(|old| old.release != new.release && old.uptime > new.age)
    };
    machines()
        .filter(is_green)
        .min_by_key(|it| it.age)?
        .release
        .as_ref()
}

/// Returns the regions of the core. A primary in another region has only voters there.
pub fn core_regions(nodes: &[Node]) -> BTreeSet<String> {
    let core = oldest(nodes, ENOUGH);
    let members = nodes.iter().filter(|node| core.contains(&node.id));
    members.map(|node| node.region.clone()).collect()
}

/// Ranks a choice. Each part counts only where those before it are equal.
fn merit(voters: [&Node; ENOUGH], core: &BTreeSet<u64>, pair: &BTreeSet<u64>) -> impl Ord + use<> {
    let count = |counts: &dyn Fn(&Node) -> bool| voters.iter().filter(|it| counts(it)).count();
    let mut wishes = voters.map(|node| (node.wish().0, node.wish().1));
    wishes.sort_unstable_by_key(|wish| Reverse(*wish));
    let mut distances = voters.map(distance);
    distances.sort_unstable();
    let mut ages = voters.map(|node| (node.machine.age, node.id));
    ages.sort_unstable();
    (
        count(&|node| node.is_needed),
        count(&|node| !node.is_witness),
        region_count(&voters), // INV-ELECT-5
        count(&|node| node.fitness == Fitness::Fit),
        count(&|node| node.is_well),
        wishes,
        voters.iter().any(|node| node.wish().2),
        count(&|node| core.contains(&node.id)).min(ENOUGH - 1),
        count(&|node| pair.contains(&node.id)),
        Reverse(distances),
        count(&|node| node.kind == MemberKind::Voter),
        ages,
    )
}

/// A node without a vote counts as farther than it is, so that noise moves no vote.
fn distance(node: &Node) -> Duration {
    match node.round_trip {
        _ if node.is_needed => Duration::ZERO,
        Some(trip) if node.kind == MemberKind::Voter => trip,
        Some(trip) => trip + LEAST_GAIN,
        None => Duration::MAX,
    }
}
