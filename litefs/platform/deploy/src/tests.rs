//! Tables of histories and plans.

use super::history::{Open, Outcome, Record, ReleaseState, Releases};
use super::plan::{Arrival, Plan, Vacancy};
use super::proof::{Proof, State, States};
use litefs_store::admission::Fitness;

/// Builds a history from words. Word `n` makes revision `n`, at the time `10 * n`.
///
/// A word is a release's letter with marks: `m` migrated, `r` rollback, `g` stopgap, `c` changed
/// settings, `e` arrived early, `F` failed, `I` interrupted, `U` unfinished, `O` open.
/// The word `<` restores the last deploy, and `=` imports.
fn history(words: &str) -> Releases {
    let add = |all: Releases, word: &str| {
        let (no, (release, marks)) = (all.revision + 1, word.split_at(1));
        let ms = 10 * i64::try_from(no).unwrap();
        let (outcome, why) = match marks.chars().last() {
            _ if word == "<" => return all.with_restored(all.last_deploy(None).unwrap().no, ms),
            _ if word == "=" => return all.with_replaced(),
            Some('F') => (Outcome::Failed, "why"),
            Some('I') => (Outcome::Interrupted, "why"),
            Some('U') => (Outcome::Unfinished, "why"),
            Some('O') => (Outcome::Unfinished, ""),
            _ => (Outcome::Served, ""),
        };
        let record = Record {
            no,
            release: release.to_owned(),
            arrived_ms: if marks.contains('e') { 6 } else { ms - 5 },
            ended_ms: ms,
            outcome,
            has_migrated: marks.contains('m'),
            is_rollback: marks.contains('r'),
            is_stopgap: marks.contains('g'),
            change: marks.contains('c').into(),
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

/// Returns the arrival of a node after a history in which it has started.
///
/// The word `+a` is a start with release `a`, and `+a1` one with other settings.
fn arrival(words: &str) -> (Arrival, Releases) {
    let (mut arrival, mut deploys) = (None, String::new());
    for word in words.split_whitespace() {
        let Some(start) = word.strip_prefix('+') else {
            deploys += &format!("{word} ");
            continue;
        };
        let (all, (release, digest)) = (history(&deploys), start.split_at(1));
        let (digest, ms) = (
            digest.parse().unwrap_or(0),
            10 * all.revision.cast_signed() + 1,
        );
        arrival = Some(Arrival::after(arrival, release, Some(digest), &all, ms));
    }
    (arrival.unwrap(), history(&deploys))
}

fn plan(words: &str, vacancy: &Vacancy) -> Plan {
    let (arrival, all) = arrival(words);
    arrival.plan(&all, vacancy)
}

/// Returns what a node has heard, with a time in seconds for each news.
fn vacancy(news: &[(Fitness, i64)]) -> Vacancy {
    let mut vacancy = Vacancy::default();
    news.iter()
        .for_each(|(site, at)| vacancy.hear(&history("a"), Some(*site), at * 1000));
    vacancy
}

#[test]
fn a_wake_orders_only_a_release_that_was_not_deployed_during_the_sleep() {
    for (words, release, wanted) in [
        ("+a a", "b", Plan::Deploy),
        ("+a a bm c", "b", Plan::Forward),
        ("+a a bmF", "b", Plan::Forward),
        ("+a a bm", "b", Plan::Join),
        ("b +a a", "b", Plan::Deploy),
    ] {
        let (saved, mut all) = arrival(words);
        (all.records.iter_mut()).for_each(|record| record.began_ms = record.ended_ms);
        let slept_ms = all.last_of("a").unwrap().ended_ms + 1;
        let woken = saved.after_sleep(release, Some(0), &all, (slept_ms, None));
        let woken = woken.unwrap_or(Arrival::after(Some(saved), release, Some(0), &all, 99));
        assert_eq!(woken.plan(&all, &Vacancy::default()), wanted, "{words}");
    }
    let (saved, mut all) = arrival("+a a bm c");
    (all.records.iter_mut()).for_each(|record| record.began_ms = record.ended_ms);
    let woken = saved.after_sleep(
        "b",
        Some(0),
        &all,
        (all.last_of("b").unwrap().ended_ms, None),
    );
    assert_eq!(
        woken.unwrap().plan(&all, &Vacancy::default()),
        Plan::Forward
    );
    let (mut failed, all) = arrival("a +b bmF");
    failed.follow(&all, &mut Vacancy::default());
    let woken = failed.after_sleep("b", Some(0), &all, (99, None)).unwrap();
    assert_eq!(woken.plan(&all, &Vacancy::default()), Plan::Refuse);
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
        ("a bmU bF bmU bm", Some(2)),
        ("a bmU cm", Some(3)),
        ("a bm <", Some(2)),
        ("a bm bc bmc", Some(2)),
        ("a bm b", Some(2)),
        ("a bm bm", Some(3)),
        ("a bm bmcU", Some(3)),
    ] {
        assert_eq!(
            history(words).last_deploy(None).map(|it| it.no),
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
        ("a z", ReleaseState::Former),
    ] {
        let all = history(&(start.to_owned() + &" cmF".repeat(100)));
        assert_eq!((all.records.len(), all.release_state("a")), (32, wanted));
    }
}

#[test]
fn a_start_is_an_order_if_the_release_the_settings_or_the_data_have_changed() {
    use Plan::{Deploy, Forward, Join, Refuse};
    for (name, words, wanted) in [
        ("the first deploy", "+a", Deploy),
        ("a new release", "+a a +b", Deploy),
        ("a new release on an empty volume", "a +b", Deploy),
        ("its second machine", "+a a bm +b", Join),
        ("a plain restart", "+a a +a", Join),
        ("an old machine wakes", "+a a bm +a", Forward),
        ("an empty machine has the old image", "a bm +a", Forward),
        ("a rollback", "a +b bm +a", Deploy),
        ("a rollback after a cancelled fix", "a +b b +c +a", Deploy),
        (
            "a rollback on a machine that has slept",
            "+a a b cm +b",
            Deploy,
        ),
        (
            "a rollback gives way to a later deploy",
            "a +b b +a c",
            Forward,
        ),
        (
            "a machine that the rollback has not reached",
            "a +b b ar",
            Forward,
        ),
        (
            "the same release after its rollback",
            "a bm +a ar +b",
            Deploy,
        ),
        ("a rollback after a failure", "a +b bmF +a", Join),
        ("a rollback after a refused undo", "a +b bmU +a", Deploy),
        (
            "a rollback during a deploy that stays",
            "a +b bO +a bmU",
            Deploy,
        ),
        (
            "a rollback during one that is undone",
            "a +b bO +a bmI",
            Join,
        ),
        ("a stopgap for an outdated release", "+a a bmU zrg", Forward),
        ("a return from a stopgap fails", "a bm arg +b bmU", Refuse),
        ("a stopgap revives no order", "a +b cmU arg", Forward),
        ("a stopgap ends no order", "a bm +c amrgU", Deploy),
        ("a later rollout has won", "a +b c", Forward),
        ("it has won after a failure", "a +b bF c +b", Forward),
        ("an earlier rollout has got ahead", "a +b ce", Deploy),
        ("a later rollout has failed", "a +b cF", Deploy),
        ("it has left its changes", "a +b cmU", Forward),
        ("it has left them after a failure", "a +b bF cmU", Forward),
        ("a restart after that", "a +b bF cmU +b", Deploy),
        ("an earlier rollout has left changes", "a +b cemU", Deploy),
        ("a failure", "a +b bmF", Refuse),
        ("a failure without a migration", "a +b bF", Refuse),
        ("a restart after a failure", "a +b bmF +b", Deploy),
        ("two interruptions", "a +b bI bI", Deploy),
        ("three interruptions", "a +b bI +b bI +b bI +b", Refuse),
        ("old code after a refused undo", "+a a bmU", Forward),
        ("a restored release", "a +b bm < +b", Forward),
        (
            "a restored release is deployed again",
            "a +a bm < +b",
            Deploy,
        ),
        ("other settings", "+a a +a1", Deploy),
        (
            "they come with the return from a failure",
            "+a a +b bmF +a1",
            Deploy,
        ),
        ("or from two", "+a a +b1 bF +b1 +c cF +a1", Deploy),
        (
            "only the failed release had others",
            "+a a +b1 bmF +a",
            Join,
        ),
        (
            "they have served before that return",
            "+a a +b bF ac +a1",
            Join,
        ),
        ("they have served", "+a a +a1 ac", Join),
        ("they have served on another node", "+a a ac +a1", Join),
        ("others have served there", "+a a ac +a2", Deploy),
        ("they have failed", "+a a +a1 acF", Refuse),
        ("they have failed on another node", "+a a acF", Join),
        ("a restart after that failure", "+a a +a1 acF +a1", Deploy),
        ("they mend a failed release", "a +b bF ac +b1", Deploy),
        (
            "an old machine wakes with other settings",
            "+a a bm +a1",
            Forward,
        ),
        ("an import", "+a a =", Join),
        ("a start after an import", "+a a = +a", Deploy),
        ("the second start after an import", "+a a = a +a", Join),
        ("an older release after an import", "a +a b ar = +a", Join),
        ("the displaced release returns", "a +b bm arg +b", Deploy),
        ("the stopgap is deployed", "a +b bm arg +a", Deploy),
        (
            "the displaced release returns after that",
            "a +b bm arg ar +b",
            Forward,
        ),
    ] {
        assert_eq!(plan(words, &Vacancy::default()), wanted, "{name}: {words}");
    }
}

#[test]
fn a_start_before_a_deploy_is_no_rollback_although_the_node_hears_of_both_at_once() {
    for (started_ms, wanted) in [(14, Plan::Forward), (16, Plan::Deploy)] {
        let (saved, _) = arrival("+z");
        let open = history("a bO");
        let arrival = Arrival::after(Some(saved), "a", Some(0), &open, started_ms);
        let plan = arrival.plan(&history("a bmU"), &Vacancy::default());
        assert_eq!(plan, wanted, "{started_ms}");
    }
}

#[test]
fn the_start_after_a_refusal_forgives_three_interruptions() {
    let (mut saved, all) = arrival("a +b bI bI bI");
    saved.follow(&all, &mut Vacancy::default());
    assert_eq!(saved.plan(&all, &Vacancy::default()), Plan::Refuse);
    let restarted = Arrival::after(Some(saved), "b", Some(0), &all, 100);
    assert_eq!(restarted.plan(&all, &Vacancy::default()), Plan::Deploy);
}

#[test]
fn a_failed_release_is_not_tried_again_over_the_changes_of_a_later_one() {
    for (later, wanted) in [("cmF", Plan::Deploy), ("cmU", Plan::Forward)] {
        let (mut failed, all) = arrival("a +b bF");
        failed.follow(&all, &mut Vacancy::default());
        let all = history(&format!("a bF {later}"));
        let mut down = vacancy(&[(Fitness::Barred, 0)]);
        failed.follow(&all, &mut down);
        assert_eq!(failed.plan(&all, &down), wanted, "{later}");
        let woken = failed.after_sleep("b", Some(0), &all, (99, None));
        let woken = woken.unwrap_or(Arrival::after(Some(failed), "b", Some(0), &all, 99));
        assert_eq!(woken.plan(&all, &down), wanted, "{later}, after a sleep");
    }
}

#[test]
fn the_return_of_a_displaced_release_ends_no_order_that_came_meanwhile() {
    let (returning, before) = arrival("a bm arg +b");
    for (fix, end) in [("+c", "bmU"), ("+c", "b"), ("+z +a", "bmU"), ("+z +a", "b")] {
        let (ordered, _) = arrival(&format!("a bm arg {fix}"));
        let mut all = history(&format!("a bm arg {end}"));
        all.records.last_mut().unwrap().arrived_ms = returning.order_ms(&before, 99);
        let plan = ordered.plan(&all, &Vacancy::default());
        assert_eq!(plan, Plan::Deploy, "{fix} {end}");
    }
}

#[test]
fn a_displaced_release_that_a_third_one_has_outdated_returns_by_a_command() {
    let (waiting, all) = arrival("a +b bm cmU arg +b");
    assert_eq!(waiting.plan(&all, &Vacancy::default()), Plan::Forward);
    let commanded = waiting.commanded(&all, 99);
    assert_eq!(commanded.plan(&all, &Vacancy::default()), Plan::Deploy);
}

#[test]
fn a_wake_revives_no_order_that_a_later_one_has_overtaken() {
    let (saved, all) = arrival("a +b cmU");
    let woken = saved.after_sleep("b", Some(0), &all, (99, None));
    let woken = woken.unwrap_or(Arrival::after(Some(saved), "b", Some(0), &all, 99));
    assert_eq!(woken.plan(&all, &Vacancy::default()), Plan::Forward);
}

#[test]
fn a_start_is_an_order_if_the_current_release_has_been_away_ever_since() {
    use Fitness::{Barred, Booting, Former, Serving};
    for (news, wanted) in [
        (&[(Barred, 0), (Barred, 30)][..], Plan::Deploy),
        (&[(Barred, 0), (Former, 30)], Plan::Deploy),
        (&[(Barred, 0), (Barred, 29)], Plan::Forward),
        (&[(Booting, 0), (Booting, 300)], Plan::Forward),
        (&[(Serving, 0), (Barred, 1), (Barred, 300)], Plan::Forward),
    ] {
        assert_eq!(plan("+a a bm +a", &vacancy(news)), wanted, "{news:?}");
    }
}

#[test]
fn only_a_deploy_that_serves_ends_the_absence_of_the_current_release() {
    for (end, wanted) in [("cmF", Plan::Deploy), ("cm", Plan::Forward)] {
        let mut vacancy = Vacancy::default();
        for (last, second) in [("", 0), ("cO", 20), (end, 30)] {
            let all = history(&format!("a bm {last}"));
            vacancy.hear(&all, Some(Fitness::Barred), second * 1000);
        }
        assert_eq!(plan(&format!("+a a bm +a {end}"), &vacancy), wanted);
    }
}

#[test]
fn a_failed_release_is_tried_ever_more_seldom_while_nothing_serves() {
    for (site, wanted) in [
        (Fitness::Barred, &[0, 6, 17, 38, 79, 140][..]),
        (Fitness::Former, &[]),
        (Fitness::Booting, &[]),
    ] {
        let mut vacancy = Vacancy::default();
        let is_due = |second: &i64| {
            vacancy.hear(&history("a"), Some(site), second * 1000);
            let is_due = vacancy.take_retry(Plan::Refuse);
            is_due.then(|| vacancy.count_try()).is_some()
        };
        assert_eq!(Vec::from_iter((0..150).filter(is_due)), wanted);
    }
}

#[test]
fn only_the_newest_release_migrates() {
    for (words, wanted) in [
        ("a", [false, false]),
        ("a b", [true, false]),
        ("a b ar", [true, false]),
        ("a b ar b ar", [true, false]),
        ("a bmF", [false, false]),
        ("a bmU", [true, false]),
        ("a bm <", [false, false]),
        ("a b c", [true, true]),
        ("b ar", [true, false]),
    ] {
        let all = history(words);
        assert_eq!(["a", "b"].map(|id| all.is_older(id)), wanted, "{words}");
    }
}

#[test]
fn a_release_stays_older_however_many_deploys_follow() {
    for between in [" b", " bc", " cF", " b ar", " bm cmU"] {
        let all = history(&format!("am z{} d", between.repeat(100)));
        assert_eq!(
            ["a", "z", "d", "e"].map(|id| all.is_older(id)),
            [true, true, false, false]
        );
    }
    let all = history(&format!("am{}", " ac".repeat(100)));
    assert!(!all.is_older("a"));
    assert_eq!(all.earlier, [0x8c2f_8445_b4cb_fc3c], "the digest is stored");
}

#[test]
fn a_wake_with_other_settings_orders_them_only_if_no_primary_has_the_release() {
    let (saved, all) = arrival("+a a");
    assert_eq!(saved.after_sleep("a", Some(1), &all, (99, None)), None);
    let woken = saved.after_sleep("a", Some(1), &all, (99, Some(Fitness::Serving)));
    assert_eq!(
        woken.as_ref().unwrap().plan(&all, &Vacancy::default()),
        Plan::Join
    );
    let restarted = Arrival::after(woken, "a", Some(1), &all, 100);
    assert_eq!(restarted.plan(&all, &Vacancy::default()), Plan::Join);
}

#[test]
fn the_releases_of_version_0_6_keep_their_order() {
    let stored = r#"{"revision":3,"open":null,"isReplaced":false,"records":[
        {"no":1,"release":"a","outcome":"served","hasMigrated":true,"isSetUp":true,"why":""},
        {"no":3,"release":"b","outcome":"served","hasMigrated":true,"isSetUp":true,"why":""}]}"#;
    let all: Releases = serde_json::from_str(stored).unwrap();
    assert_eq!(["a", "b"].map(|id| all.is_older(id)), [true, false]);
}

#[test]
fn a_command_holds_for_one_deploy() {
    let (saved, before) = arrival("+b b c");
    let commanded = saved.commanded(&before, 21);
    for (words, wanted) in [
        ("b c", Plan::Deploy),
        ("b c br", Plan::Join),
        ("b c bF", Plan::Refuse),
        ("b c br d", Plan::Forward),
    ] {
        assert_eq!(
            commanded.plan(&history(words), &Vacancy::default()),
            wanted,
            "{words}"
        );
    }
}

#[test]
fn the_arrival_of_version_0_5_orders_only_a_release_that_has_never_served() {
    let saved = r#"{"version":1,"release":"b","before":"a","since":{"revision":1,"ms":11},
        "settings":7,"settings_since":{"revision":1,"ms":11}}"#;
    for (words, wanted) in [
        ("a b", Plan::Join),
        ("a b are", Plan::Forward),
        ("a bmF", Plan::Deploy),
    ] {
        let (saved, all) = (serde_json::from_str(saved).unwrap(), history(words));
        let arrival = Arrival::after(Some(saved), "b", Some(1), &all, 100);
        assert_eq!(arrival.plan(&all, &Vacancy::default()), wanted, "{words}");
    }
}

/// Returns whether events leave a migration, and whether it may be undone.
///
/// `s` is a commit that changes the schema, `d` one that changes data, and `n` one that changes
/// nothing. The server starts at `|`, is seen without its port at `.`, with it at `L`, and ends at
/// `E`, or at `U` if the kernel has the locks. Another process opens the database at `x`, and a
/// file at `f`.
fn remains(events: &str) -> (bool, bool) {
    let mut now = State {
        schema: Some(0),
        ..State::default()
    };
    let states = |state| States::from([("app.db".to_owned(), state)]);
    let mut proof = Proof::new((1, 1), states(now));
    let mut last_look = None;
    for event in events.chars() {
        now.txid += u64::from("sdn".contains(event));
        now.checksum += u64::from("sd".contains(event));
        match event {
            's' => now.schema = now.schema.map(|cookie| cookie + 1),
            '|' => proof.before_server(states(now), false),
            '.' => proof.note_booting(last_look.insert(states(now))),
            'L' => proof.note_listening(last_look.take(), states(now), true),
            'E' => proof.note_crash(last_look.take(), states(now), true),
            'U' => proof.note_crash(last_look.take(), states(now), false),
            'x' => proof.close(states(now)),
            'f' => proof.note_other_file(),
            _ => {}
        }
    }
    let now = states(now);
    (proof.has_migration(&now), proof.may_undo(&now))
}

#[test]
fn only_commits_that_are_proven_to_be_the_migration_are_undone() {
    let (migration, others, both) = ((true, true), (false, false), (true, false));
    for (name, events, wanted) in [
        ("a migration fails", "sd", migration),
        ("the server fails", "sd|.L", migration),
        ("the server migrates", "|s.d.L", migration),
        ("it does so until it listens", "|s.dL", migration),
        ("a job", "|.Ld", others),
        ("a job during the boot", "|d.", others),
        ("a job after a tool's lock", "nn|.Ld", others),
        ("a job after a migration", "s|.Ld", both),
        ("a job after a migration of data", "d|.Ld", both),
        ("a job just as the server listens", "s|.dL", both),
        ("a kill before the next look", "s|d", both),
        ("the server migrates after it listens", "|.Ls", both),
        ("a server writes and crashes", "s|d.E", migration),
        ("it does so with the kernel's locks", "s|d.U", migration),
        ("it migrates and crashes", "|.sdU", migration),
        ("it may have listened between two looks", "s|.dU", both),
        ("a server hangs in its migration", "|s.ds.", migration),
        ("jobs behind another port", "s|.d.d.", both),
        ("jobs there after its own migration", "|s.d.", both),
        ("a shell reads", "sx|.", migration),
        ("a shell may have written", "xs|.", both),
        ("a job stores a file", "s|.Lf", both),
    ] {
        assert_eq!(remains(events), wanted, "{name}");
    }
}
