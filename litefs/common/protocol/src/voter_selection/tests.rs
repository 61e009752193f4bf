use proptest::prelude::*;

use super::*;

/// Reads nodes 1, 2, ... from words. Node 1 is the primary, and lower ids have run longer.
///
/// `v`oter, `s`tandby or `a`sking; then `w`itness, `-` absent, `?` doubtful, `<` reverted,
/// `x` unwilling, `!` needed, `+` preferred, `^` at home, `*` of a new release. A capital is the
/// region, and each is 20 ms beyond the one before. Machines are a day apart, but those with `=`
/// were made together with node 1.
fn nodes(words: &str) -> Vec<Node> {
    let node = |(word, id): (&str, u64)| Node {
        id,
        kind: match &word[..1] {
            "v" => MemberKind::Voter,
            "s" => MemberKind::Standby,
            _ => MemberKind::Asking,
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
        preference: (word.contains('+'), 0, word.contains('^')),
        region: word.matches(char::is_uppercase).collect(),
        round_trip: (word.bytes().find(u8::is_ascii_uppercase))
            .map(|it| Duration::from_millis(20) * u32::from(it - b'A')),
        machine: machine(word, id),
        is_well: !word.contains('~'),
        silence: Duration::from_secs(id),
    };
    words.split(' ').zip(1..).map(node).collect()
}

/// A machine with `%` has restarted a moment ago, and one with `~` drains. Its release may be
/// `u`ntried, `f`ormer or `c`urrent.
fn machine(word: &str, id: u64) -> Machine {
    let age = Duration::from_hours(24 * (100 - if word.contains('=') { 1 } else { id }));
    Machine {
        age,
        uptime: if word.contains('%') {
            Duration::ZERO
        } else {
            age
        },
        release: Some(word.contains('*').to_string()),
        standing: match () {
            () if word.contains('u') => Standing::Untried,
            () if word.contains('f') => Standing::Former,
            () if word.contains('c') => Standing::Current,
            () => Standing::Untold,
        },
    }
}

fn kind_of(selection: &Selection, id: u64) -> Option<MemberKind> {
    let voter = selection.voters.contains(&id).then_some(MemberKind::Voter);
    voter.or(selection
        .standbys
        .contains(&id)
        .then_some(MemberKind::Standby))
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
        assert_eq!(
            planned(&nodes(before), Layout::All),
            after,
            "after {before}"
        );
    }
}

fn planned(nodes: &[Node], layout: Layout) -> String {
    let selection = plan(nodes, layout);
    let word = |node: &Node| match kind_of(&selection, node.id) {
        Some(MemberKind::Voter) => "v",
        Some(_) => "s",
        None => ".",
    };
    Vec::from_iter(nodes.iter().map(word)).join(" ")
}

#[test]
fn no_region_gets_a_majority_while_three_can_vote() {
    for (before, all, near) in [
        ("vA vB vC aA", "v v v s", "v v v s"),
        ("vA+ vB vC aA+ aA+", "v v v s s", "v v v s s"),
        ("vA vB vC sA aB", "v v v v v", "v v v s s"),
        ("vA vA vB aC", "v s v v", "v s v v"),
        ("vA vB vC? sA", "v v v s", "v v v s"),
        ("vA vB vCw aA", "v v s v", "v v s v"),
        ("vA vB vC sA!", "v v v v", "v v v v"),
        // Two regions.
        ("vA vB vC- sA", "v v . v", "v v . v"),
        ("vA vA vA aB", "v s v v", "v v s v"),
    ] {
        assert_eq!(planned(&nodes(before), Layout::All), all, "{before}");
        assert_eq!(planned(&nodes(before), Layout::Near), near, "{before}");
    }
}

#[test]
fn three_near_nodes_vote_and_the_oldest_machines_of_the_newest_release_keep_the_majority() {
    for (before, after) in [
        ("vA vE= vF= sB= sC= sD=", "v s s v v s"),
        ("vA vB vC vD vE", "v v v s s"),
        // Added machines: farther, nearer, and in the same regions.
        ("vA vB vC aD aE aF", "v v v s s s"),
        ("vA vE vF sB sC sD", "v v s v s s"),
        ("vA vB vC aA aB aC", "v v v s s s"),
        ("v v v a a a", "v v v s s s"),
        // A blue-green deploy: in the same regions, and in others. Then a canary.
        ("vA vB vC aA* aB* aC*", "v s s s v v"),
        ("vA vB vC aD* aE* aF*", "v s s v v s"),
        ("vA vB vC aB*", "v v v s"),
        // A rolling deploy, in both orders.
        ("vA*% vB*% vC*% sD sE sF", "v v v s s s"),
        ("vA vB vC sD*% sE*% sF*%", "v v v s s s"),
        ("vA vE sF? vB sC", "v v s v s"),
        // A node that could take the role comes first.
        ("vA vB~ vC~ sD sE", "v s s v v"),
        ("vA vB vC aD*~ aE*~ aF*~", "v v v s s s"),
        // The user's preference and the home have seats.
        ("vA vB vC sF+", "v v s v"),
        ("vA vB vC sF^", "v v s v"),
        ("vA vB vC sE+ sF+ sD^", "v s s v v s"),
        ("vA vB- vC sE sD", "v . v s v"),
        ("vA vB vC sD!", "v v s v"),
        // A node without a measurement is not near.
        ("vA vE= vF= s=", "v v v s"),
    ] {
        assert_eq!(planned(&nodes(before), Layout::Near), after, "{before}");
    }
}

#[test]
fn added_machines_get_no_majority_while_one_of_the_oldest_three_is_down() {
    for (before, after) in [
        ("vA vE= sF=? vB sC sD", "v v s v s s"),
        ("vA vE=- sF= vB sC sD", "v . v v s s"),
    ] {
        let mut nodes = nodes(before);
        for added in &mut nodes[3..] {
            added.machine.age = Duration::from_hours(1);
        }
        assert_eq!(planned(&nodes, Layout::Near), after, "{before}");
    }
}

#[test]
fn a_release_that_has_never_served_gets_only_the_seats_that_no_other_can_fill() {
    for (before, after) in [
        ("vAc vBc vCc aA*u aB*u aC*u", "v v v s s s"),
        ("vAc vB*u sCc sBc sA*u", "v s v v s"),
        ("vAc aA*u aB*u", "v s s"),
        ("vAc vBc aC*u", "v v s"),
        // A trial takes the role, and gives its vote back.
        ("vAc sA*u! sB*u", "v v s"),
        ("vAc vA*u sB*u", "v s s"),
        // A rolling deploy leaves the votes where they are.
        ("vAc vB*u%", "v v"),
        ("vAc vB*u% vC*u% sB*u", "v v v s"),
        // The platform stops the old machines all the same.
        ("vAc vBc vCc- sC*u", "v v . v"),
        ("vAc vBc- vC*u sB*u", "v . v v"),
    ] {
        for layout in [Layout::All, Layout::Near] {
            assert_eq!(
                planned(&nodes(before), layout),
                after,
                "{before} {layout:?}"
            );
        }
    }
}

#[test]
fn the_core_and_the_seat_of_the_home_follow_the_current_release() {
    for (before, after) in [
        ("vB*c vAf^ vCf sA*c^ sC*c", "v s v v s"),
        // The operator has gone back, and the newer machines still run.
        ("vAc sBc sCc vB*f vC*f", "v s v v s"),
    ] {
        assert_eq!(planned(&nodes(before), Layout::Near), after, "{before}");
    }
}

#[test]
fn a_vote_does_not_move_for_a_small_gain() {
    let mut nodes = nodes("vA vB= vE= sD=");
    for (ms, after) in [(66, "v v v s"), (64, "v v s v")] {
        nodes[3].round_trip = Some(Duration::from_millis(ms));
        assert_eq!(planned(&nodes, Layout::Near), after);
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
        others in "( [vvsa][A-D]?w?[-?<x+^]?[=*]?){0,7}",
        layout in prop_oneof![Just(Layout::All), Just(Layout::Near)],
    ) {
        let mut nodes = nodes(&format!("vA{others}"));
        for round in 0.. {
            let selection = plan(&nodes, layout);
            prop_assert!(selection.voters.contains(&1));
            for node in nodes.iter().filter(|node| selection.voters.contains(&node.id)) {
                prop_assert!(node.kind == MemberKind::Voter || node.fitness == Fitness::Fit);
                let is_unchanged = |n: &Node| selection.voters.contains(&n.id) == (n.kind == MemberKind::Voter);
                prop_assert!(node.fitness >= Fitness::Absent || nodes.iter().all(is_unchanged));
            }
            let now = |node: &Node| Some(node.kind).filter(|kind| *kind != MemberKind::Asking);
            if nodes.iter().all(|node| kind_of(&selection, node.id) == now(node)) {
                let fit = nodes.iter().filter(|it| it.fitness == Fitness::Fit && !it.is_witness);
                let voters = Vec::from_iter(nodes.iter().filter(|it| it.kind == MemberKind::Voter));
                let is_spread = voters.iter().all(|it| it.count_beside(&voters) * 2 < voters.len());
                prop_assert!(is_spread || region_count(&Vec::from_iter(fit)) < 3, "{nodes:?}");
                break;
            }
            prop_assert!(round < 3, "{nodes:?}");
            nodes.retain_mut(|node| {
                let kind = kind_of(&selection, node.id);
                let was_asking = node.kind == MemberKind::Asking;
                node.kind = kind.unwrap_or(node.kind);
                kind.is_some() || was_asking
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
