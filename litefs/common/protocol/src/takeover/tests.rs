//! The order and the times of a takeover, with the cases that the simulation lacks: witnesses,
//! damaged databases, and disk errors.

use litefs_ltx::{Checksum, Txid};

use super::*;
use crate::choice::DbReport;

const EPOCH: u64 = 5;
const START: Duration = Duration::ZERO;

fn positions(txid: u64) -> Positions {
    let pos = Pos {
        txid: Txid(txid),
        post_apply_checksum: Checksum::new(txid),
    };
    [("db".parse().unwrap(), pos)].into()
}

fn report(node: u64, txid: u64) -> Report {
    let standing = |(db, pos)| (db, DbReport::new(pos, 4));
    Report {
        node,
        accepted_epoch: 4,
        databases: positions(txid).into_iter().map(standing).collect(),
        is_damaged: false,
    }
}

fn answered(report: Report, floor: Option<Floor>) -> Event {
    Event::Answered {
        node: report.node,
        answer: Ok((report, floor)),
    }
}

fn won(epoch: u64, voter_count: u64) -> Won {
    Won {
        node: 1,
        epoch,
        voter_sets: vec![(1..=voter_count).collect()],
        ..Won::default()
    }
}

/// Returns the takeover of node 1 of three, after one other answer and then its own report.
fn after(answer: Event) -> Takeover {
    let mut takeover = Takeover::default();
    takeover.begin(won(EPOCH, 3), START);
    for event in [answer, Event::FencedHere(report(1, 7)), Event::Timer] {
        assert_eq!(takeover.handle(event, START, Some(EPOCH)), []);
    }
    takeover
}

#[test]
fn the_winner_fetches_and_accepts_before_it_opens_writes() {
    let mut takeover = after(answered(report(2, 9), None));
    let mut handle = |event| takeover.handle(event, STRAGGLERS, Some(EPOCH));
    let Some(Action::Prepare(wanted)) = handle(Event::Timer).pop() else {
        panic!("the wait for stragglers did not end")
    };
    assert_eq!(handle(answered(report(3, 11), None)), [], "too late");
    let (node, writable, result) = (2, None, Ok(()));
    let fetch = Action::Fetch {
        node,
        wanted: positions(9),
    };
    assert_eq!(handle(Event::Prepared { wanted, writable }), [fetch]);
    assert_eq!(handle(Event::Fetched { node, result }), [Action::Accept]);
    assert_eq!(handle(Event::Accepted), [Action::Open]);
    assert_eq!(handle(Event::Opened { is_open: true }), [Action::Announce]);
    assert!(takeover.is_idle());
}

#[test]
fn a_damaged_voter_makes_the_winner_wait_longer_for_the_others() {
    let damaged = Report {
        is_damaged: true,
        ..report(2, 7)
    };
    assert_eq!(
        after(answered(damaged, None)).deadline(),
        Some(FENCE_PATIENCE)
    );
}

#[test]
fn a_winner_behind_the_witness_keeps_the_lead_until_all_voters_answer() {
    let floor = Floor {
        epoch: 4,
        databases: positions(9),
    };
    let witness = answered(
        Report {
            node: 2,
            ..Report::default()
        },
        Some(floor),
    );
    let (mut takeover, late) = (after(witness.clone()), 2 * TAKEOVER_PATIENCE);
    let actions = takeover.handle(Event::Timer, late, Some(EPOCH));
    assert!(matches!(actions[..], [Action::Warn(_)]), "{actions:?}");
    assert_eq!(takeover.deadline(), Some(late + RETRY_BEHIND));

    let actions = after(witness).handle(answered(report(3, 7), None), START, Some(EPOCH));
    assert_eq!(actions, [Action::Prepare(Vec::new())]);
}

#[test]
fn a_winner_that_keeps_failing_in_one_epoch_resigns_unless_it_is_alone() {
    let mut takeover = Takeover::default();
    let mut fail = |won, seconds| {
        let now = Duration::from_secs(seconds);
        takeover.begin(won, now);
        let actions = takeover.handle(Event::Failed("disk".into()), now, None);
        takeover.handle(Event::Resigned, now, None);
        takeover.handle(Event::Timer, now + RETRY, None);
        actions
    };
    assert_eq!(fail(won(5, 3), 0), [Action::Warn("disk".into())]);
    assert_eq!(fail(won(5, 3), 5), []);
    assert_eq!(fail(won(5, 3), 6), [Action::Resign]);
    assert_eq!(fail(won(6, 3), 7), []);
    assert_eq!(fail(won(6, 1), 60), []);
}

/// Returns the takeover of a node that has opened writes in `EPOCH`.
fn opened() -> Takeover {
    let mut takeover = after(answered(report(2, 7), None));
    let (wanted, writable) = (Vec::new(), None);
    for event in [
        Event::Timer,
        Event::Prepared { wanted, writable },
        Event::Accepted,
        Event::Opened { is_open: true },
    ] {
        takeover.handle(event, STRAGGLERS, Some(EPOCH));
    }
    takeover
}

fn fence_count(actions: &[Action]) -> usize {
    let is_fence = |action: &&Action| matches!(action, Action::Fence { .. });
    actions.iter().filter(is_fence).count()
}

#[test]
fn a_lease_that_comes_back_opens_writes_without_asking_another_node() {
    let mut takeover = opened();
    let actions = takeover.begin(won(EPOCH, 3), START);
    assert_eq!(actions, [Action::Unfollow, Action::FenceHere]);
    let mut handle = |event| takeover.handle(event, START, Some(EPOCH));
    let actions = handle(Event::FencedHere(report(1, 7)));
    assert_eq!(actions, [Action::Resume, Action::Accept]);
    assert_eq!(handle(Event::Accepted), [Action::Open]);
    assert_eq!(handle(Event::Opened { is_open: true }), [Action::Announce]);
    assert_eq!(fence_count(&takeover.begin(won(EPOCH + 1, 3), START)), 2);
}

#[test]
fn a_primary_with_a_damaged_database_asks_the_others_until_it_has_opened_writes_again() {
    let mut takeover = opened();
    takeover.begin(won(EPOCH, 3), START);
    let damaged = Report {
        node: 1,
        accepted_epoch: 4,
        is_damaged: true,
        ..Report::default()
    };
    let mut handle = |event, now| takeover.handle(event, now, Some(EPOCH));
    assert_eq!(fence_count(&handle(Event::FencedHere(damaged), START)), 2);
    assert_eq!(handle(answered(report(2, 7), None), START), []);
    let actions = handle(answered(report(3, 7), None), START);
    assert!(matches!(&actions[..], [Action::Prepare(wanted)] if wanted.len() == 1));
    handle(Event::Failed("disk".into()), START);
    handle(Event::Timer, RETRY);
    assert_eq!(fence_count(&takeover.begin(won(EPOCH, 3), RETRY)), 2);
}
