//! Tests the steps of a request by tables. A row has the outcomes so far, and the next step.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use super::steps::Step::*;
use super::steps::{
    Attempt, Failure, Fitness, Goal, Here, Outcome, RETRY, Situation, Step, TAKEOVER, There,
};
use crate::port::Service;
use crate::routing::RunsOn;
use litefs_base::timeouts::{DEPLOY_HOLD, TARGET_PATIENCE};

static STARTED: LazyLock<Instant> = LazyLock::new(Instant::now);
const REDIRECT: Duration = Duration::from_secs(5);
const WAIT: Duration = Duration::from_secs(1);

fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Reads a name and its facts. `@` is the time since the start, and `^` that of the round's start.
fn outcome(text: &str) -> Outcome {
    let has = |fact| text.split(' ').any(|word| word == fact);
    let time = |mark| {
        let number = text.split(' ').find_map(|word| word.strip_prefix(mark));
        ms(number.map_or(0, |number| number.parse().unwrap()))
    };
    match text.split(' ').next().unwrap() {
        "seen" => Outcome::Inspected(Fitness {
            may_read: !has("outdated"),
            place: match has("home") {
                true => RunsOn::Home,
                false if has("unproven") => RunsOn::PrimaryIfAny,
                false => RunsOn::Local,
            },
            has_unproven_program: has("crashed"),
            is_starting: has("starting"),
            is_stale: has("stale"),
            is_whole: !has("spent"),
        }),
        "missed" => Outcome::Missed(Situation {
            now: *STARTED + time('@'),
            round_began: *STARTED + time('^'),
            service: match has("migrating") {
                true => Service::Reads,
                false if has("held") => Service::Waits,
                false => Service::All,
            },
            deploy_age: match has("migrating") || has("held") || has("deployed") {
                true => time('@'),
                false => Duration::MAX,
            },
            knows_primary: !has("unknown"),
            had_recent_primary: has("recent"),
            is_whole: !has("spent"),
            is_read: has("read"),
            is_writer: has("writer"),
            is_unproven: has("unproven"),
        }),
        "refused" => Outcome::Refused {
            waited: time('@'),
            is_detour: has("detoured"),
            may_detour: has("read"),
        },
        "broken" => Outcome::Broken {
            may_repeat: has("listed"),
        },
        "primary" => Outcome::IsPrimary(*STARTED + time('^')),
        "behind" => Outcome::Behind,
        "unreachable" => Outcome::Unreachable,
        "handoff" => Outcome::MetHandoff,
        "waited" => Outcome::Waited,
        other => panic!("no outcome is named {other}"),
    }
}

fn check(goal: Goal, rows: &[(&str, Step)]) {
    let mut timeouts = crate::tests::config(":1").timeouts;
    (timeouts.primary_redirect, timeouts.wait) = (REDIRECT, WAIT);
    for (outcomes, wanted) in rows {
        let mut attempt = Attempt::new(goal, *STARTED, &timeouts);
        for text in outcomes.split_terminator(", ") {
            attempt.next(outcome(text));
        }
        assert_eq!(attempt.step(), *wanted, "{goal:?}: {outcomes}");
    }
}

fn as_primary(limit: Duration) -> Step {
    RunHere(Here::AsPrimary(*STARTED + limit))
}

fn no_primary(is_read: bool) -> Step {
    Respond(Failure::NoPrimary { is_read })
}

#[test]
fn a_local_read_leaves_its_node_once_for_each_reason() {
    let (local, all) = (RunHere(Here::WhenCurrent), "seen crashed starting stale");
    #[rustfmt::skip]
    check(Goal::Read, &[
        ("", Inspect),
        ("seen", local),
        ("seen outdated home", RunThere(There::CurrentRelease)),
        (all, RunThere(There::DetourOrReplay)),
        ("seen crashed, missed", Inspect),
        ("seen crashed, missed, seen crashed outdated", local),
        (&format!("{all}, missed, {all}"), RunThere(There::OtherPrimary)),
        ("seen starting, missed", WaitForPrimary(RETRY)),
        ("seen starting, missed, waited", Inspect),
        (&format!("seen starting, missed, waited, {all}"), RunThere(There::OtherPrimary)),
        ("seen starting, missed, waited, seen stale", RunThere(There::Detour)),
        ("seen starting, missed @5000", Respond(Failure::StillStarting)),
        ("seen starting, missed @5000 spent", Respond(Failure::BodyLost)),
        ("seen stale, missed", local),
        ("seen, missed @5999", local),
        ("seen, missed @6000", no_primary(true)),
        ("seen, missed spent", no_primary(true)),
        ("seen, behind", RunThere(There::Primary)),
        ("seen, behind, primary ^1000", as_primary(WAIT + REDIRECT)),
        ("seen, behind, missed ^1000 @6000 read", no_primary(true)),
    ]);
}

#[test]
fn a_read_that_may_write_waits_only_for_a_handoff_or_a_short_migration() {
    let (again, current) = (There::PrimaryIfAny, There::CurrentRelease);
    #[rustfmt::skip]
    check(Goal::Read, &[
        ("seen home", RunThere(There::Home)),
        ("seen home, missed", RunThere(again)),
        ("seen unproven starting", RunThere(again)),
        ("seen unproven, primary ^100", as_primary(2 * TAKEOVER)),
        ("seen unproven, missed", FallBack),
        ("seen unproven, unreachable", FallBack),
        ("seen unproven, missed recent @3999", WaitForPrimary(RETRY)),
        ("seen unproven, missed recent, waited", RunThere(again)),
        ("seen unproven, missed recent @4000", FallBack),
        ("seen unproven, missed writer", FallBack),
        ("seen unproven, missed writer unproven", RunThere(There::Primary)),
        ("seen unproven, missed migrating @1999", WaitForPrimary(RETRY)),
        ("seen unproven, missed migrating @2000", FallBack),
        ("seen unproven, missed migrating writer", RunThere(current)),
        ("seen unproven, missed held", RunThere(current)),
        ("seen unproven, missed, seen", RunHere(Here::WhenCurrent)),
        ("seen unproven, missed, seen crashed", RunThere(There::DetourOrReplay)),
        ("seen unproven, missed, seen spent", Respond(Failure::BodyLost)),
    ]);
}

#[test]
fn a_write_waits_for_a_primary_and_longer_for_a_release() {
    let hold = DEPLOY_HOLD.as_millis();
    #[rustfmt::skip]
    check(Goal::Primary, &[
        ("", RunThere(There::Primary)),
        ("primary", as_primary(REDIRECT)),
        ("missed", WaitForPrimary(RETRY)),
        ("missed @300", WaitForPrimary(ms(300))),
        ("missed @900", WaitForPrimary(ms(500))),
        ("missed unknown", WaitForPrimary(ms(200))),
        ("missed unknown @4990", WaitForPrimary(ms(10))),
        ("missed, waited", RunThere(There::Primary)),
        ("missed, waited, primary ^300", as_primary(REDIRECT)),
        ("missed, waited, missed ^4900 @5000 spent", no_primary(false)),
        ("missed spent", Respond(Failure::BodyLost)),
        ("missed held, waited, missed ^5000 @5000", WaitForPrimary(RETRY)),
        ("missed held @4000", WaitForPrimary(ms(1000))),
        ("missed held @20000", WaitForPrimary(TAKEOVER)),
        ("primary, missed @6000", no_primary(false)),
        ("primary, missed deployed @6000", WaitForPrimary(ms(500))),
        (&format!("primary, missed deployed @{hold}"), no_primary(false)),
        (&format!("missed held @{hold}"), Respond(Failure::NoRelease)),
    ]);
}

#[test]
fn a_program_gets_a_request_again_only_if_it_was_not_listening_or_the_page_is_listed() {
    let (again, unknown) = (RunHere(Here::Again), Respond(Failure::OutcomeUnknown));
    let patience = TARGET_PATIENCE.as_millis();
    #[rustfmt::skip]
    check(Goal::Read, &[
        ("seen, refused", WaitForProgram),
        ("seen, refused, waited", again),
        ("seen, refused read", RunThere(There::Detour)),
        ("seen, refused read, missed", WaitForProgram),
        ("seen, refused, waited, missed", RunHere(Here::WhenCurrent)),
        (&format!("seen, refused read @{patience}"), Respond(Failure::NoProgram)),
        ("seen, broken", unknown),
        ("seen, broken listed, broken listed", again),
        ("seen, broken listed, broken listed, broken listed", unknown),
        ("seen, broken listed, refused, waited, broken listed, broken listed", unknown),
        ("seen, broken listed, broken listed, missed, broken listed", again),
        ("seen, handoff", RunThere(There::Detour)),
        ("seen, handoff, missed", RunThere(There::Primary)),
        ("seen, behind, primary, handoff, missed, primary ^1000", as_primary(WAIT + REDIRECT)),
    ]);
}

#[test]
fn a_passthrough_leaves_only_a_node_that_starts() {
    let here = RunHere(Here::Passthrough);
    check(Goal::Passthrough { is_safe: false }, &[("", here)]);
    #[rustfmt::skip]
    check(Goal::Passthrough { is_safe: true }, &[
        ("seen outdated unproven stale", here),
        ("seen crashed", RunThere(There::DetourOrReplay)),
        ("seen starting", RunThere(There::OtherPrimary)),
    ]);
}

#[test]
fn a_forwarded_request_and_a_check_wait_for_no_primary() {
    #[rustfmt::skip]
    check(Goal::ForNode(Here::AtOnce), &[
        ("", RunHere(Here::AtOnce)),
        ("missed", Respond(Failure::RefuseAsReplica)),
        ("refused", WaitForProgram),
        ("refused read detoured", Respond(Failure::RefuseDetour)),
    ]);
    check(Goal::Check, &[("missed", Respond(Failure::Health))]);
}
