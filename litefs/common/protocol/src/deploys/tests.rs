//! Tables of histories and plans.

use super::history::{Open, Outcome, Record, ReleaseState, Releases};
use super::plan::{Arrival, Moment, Plan};

/// Builds a history from words. Word `n` makes revision `n`, at the time `10 * n`.
///
/// A word is a release's letter with marks: `m` migrated, `r` rollback, `s` set up, `e` arrived
/// early, `F` failed, `I` interrupted, `U` unfinished, `O` open.
/// The word `<` restores the last deploy.
fn history(words: &str) -> Releases {
    let add = |all: Releases, word: &str| {
        let (no, (release, marks)) = (all.revision + 1, word.split_at(1));
        let ms = 10 * i64::try_from(no).unwrap();
        let (outcome, why) = match marks.chars().last() {
            _ if word == "<" => return all.with_restored(all.last_deploy().unwrap().no, ms),
            Some('F') => (Outcome::Failed, "why"),
            Some('I') => (Outcome::Interrupted, "why"),
            Some('U') => (Outcome::Unfinished, "why"),
            Some('O') => (Outcome::Unfinished, ""),
            _ => (Outcome::Served, ""),
        };
        let record = Record {
            no,
            release: release.to_owned(),
            arrived_ms: if marks.contains('e') { 0 } else { ms - 5 },
            ended_ms: ms,
            outcome,
            has_migrated: marks.contains('m'),
            is_rollback: marks.contains('r'),
            is_set_up: marks.contains('s'),
            why: why.to_owned(),
            ..Record::default()
        };
        match marks.ends_with('O') {
            true => all.with_open(Open {
                record,
                ..Open::default()
            }),
            false => all.with_ended(record),
        }
    };
    words.split_whitespace().fold(Releases::default(), add)
}

/// Returns a start just after a revision.
fn after(revision: u32) -> Moment {
    Moment {
        revision: revision.into(),
        ms: 10 * i64::from(revision) + 1,
    }
}

/// Returns the arrival of a node that has had these releases, the last one since a revision.
fn arrival(releases: &str, revision: u32) -> Arrival {
    let start = |saved, id| Some(Arrival::after(saved, id, 0, after(revision)));
    releases.split(' ').fold(None, start).unwrap()
}

#[test]
fn a_release_is_outdated_while_the_data_has_a_later_migration() {
    use ReleaseState::{Current, Former, Outdated, Unknown};
    for (words, wanted) in [
        ("", [Unknown, Unknown]),
        ("am b", [Former, Current]),
        ("a bm", [Outdated, Current]),
        ("a bm c", [Outdated, Former]),
        ("a bmO", [Current, Unknown]),
        ("a bmF", [Current, Unknown]),
        ("a bmI", [Current, Unknown]),
        ("a bmU", [Outdated, Unknown]),
        ("a bm ar", [Current, Former]),
        ("a bm <", [Current, Former]),
        ("a bm ar <", [Current, Former]),
        ("a bmU <", [Current, Unknown]),
        ("a bO <", [Current, Unknown]),
    ] {
        assert_eq!(
            ["a", "b"].map(|id| history(words).release_state(id)),
            wanted,
            "{words}"
        );
    }
}

#[test]
fn a_restore_takes_back_the_last_deploy_that_may_have_written() {
    for (words, wanted) in [
        ("aF", None),
        ("a b", Some(2)),
        ("a bm cmF cI", Some(2)),
        ("a bm ar", Some(2)),
        ("a b cmU", Some(3)),
        ("a b cO", Some(3)),
        ("a bm <", Some(2)),
    ] {
        assert_eq!(
            history(words).last_deploy().map(|it| it.no),
            wanted,
            "{words}"
        );
    }
}

#[test]
fn many_failures_push_out_no_record_that_decides_who_serves() {
    for (start, wanted) in [
        ("z a", ReleaseState::Current),
        ("z a bmU", ReleaseState::Outdated),
    ] {
        let all = history(&(start.to_owned() + &" cmF".repeat(100)));
        assert_eq!((all.records.len(), all.release_state("a")), (32, wanted));
    }
}

#[test]
fn a_start_is_a_deploy_or_a_rollback_only_if_a_person_has_meant_it() {
    use Plan::{Deploy, Forward, Join, Refuse, Retry, RollBack};
    #[rustfmt::skip]
    let table = [
        ("the first deploy", "", "a", 0, Deploy),
        ("a new release", "a", "a b", 1, Deploy),
        ("a new release on an empty volume", "a", "b", 1, Deploy),
        ("its second machine", "a bm", "a b", 2, Join),
        ("an old machine wakes", "a bm", "a", 0, Forward),
        ("an empty machine has the old image", "a bm", "a", 2, Forward),
        ("a machine wakes with the first of two deploys", "a b cm", "a b", 3, Forward),
        ("a rollback", "a bm", "b a", 2, RollBack),
        ("a rollback gives way to a deploy", "a b c", "b a", 2, Forward),
        ("a machine that the rollback has not reached", "a b ar", "a b", 1, Forward),
        ("the same release after its rollback", "a bm ar", "a b", 3, RollBack),
        ("a rollback after a failure", "a bmF", "b a", 2, Join),
        ("a later rollout has won", "a c", "a b", 1, Forward),
        ("it has won after an interruption", "a bI c", "b", 3, Forward),
        ("an earlier rollout has got ahead", "a ce", "a b", 1, Deploy),
        ("it has got ahead after an interruption", "a bI ce", "a b", 1, Deploy),
        ("a later rollout has failed", "a cF", "a b", 1, Deploy),
        ("a failed migration", "a bF", "a b", 1, Refuse),
        ("a failed server after a migration", "a bmsF", "a b", 1, Refuse),
        ("a failed server without one", "a bsF", "a b", 1, Retry),
        ("a failed release is deployed again", "a bmF", "a b", 2, Deploy),
        ("two interruptions", "a bI bI", "a b", 1, Deploy),
        ("three interruptions", "a bI bI bI", "a b", 1, Refuse),
        ("old code after a refused undo", "a bmU", "a", 0, Forward),
        ("a fix after a refused undo", "a bmU", "b c", 2, Deploy),
        ("a restored release", "a bm <", "a b", 1, Forward),
        ("its second machine", "a bm <", "a b", 2, Forward),
        ("a restored release is deployed again", "a bm <", "a b", 3, Deploy),
    ];
    for (name, words, releases, revision, wanted) in table {
        assert_eq!(
            arrival(releases, revision).plan(&history(words), None),
            wanted,
            "{name}: {words}"
        );
    }
}

#[test]
fn other_settings_give_a_failed_release_one_more_try_and_a_restart_does_not() {
    for (words, settings, wanted) in [
        ("a bmF", 0, Plan::Refuse),
        ("a bmF", 1, Plan::Deploy),
        ("a bmF bmF", 1, Plan::Refuse),
    ] {
        let restarted = Arrival::after(Some(arrival("a b", 1)), "b", settings, after(2));
        assert_eq!(restarted.plan(&history(words), None), wanted, "{words}");
    }
}

#[test]
fn an_order_holds_for_one_deploy() {
    for (words, wanted) in [
        ("a bm", Plan::Deploy),
        ("a bm bm", Plan::Join),
        ("a bmF", Plan::Deploy),
        ("a bmF bmF", Plan::Refuse),
        ("b cm", Plan::RollBack),
        ("b cm br d", Plan::Forward),
    ] {
        assert_eq!(
            arrival("b", 1).plan(&history(words), Some(2)),
            wanted,
            "{words}"
        );
    }
}
