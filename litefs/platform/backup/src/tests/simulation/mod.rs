//! A random life of one backup, with the shipped claim, writer and catalog. A seed decides all.
//!
//! `litefs_testkit::seeds` says which seeds run, and how to replay one.
//! docs/internals/backup-simulation.md says what holds, and what the model leaves out.

mod bucket;
mod checks;
mod deposed;
mod ledger;
mod machine;
mod rivals;
mod steps;
mod story;
mod world;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use litefs_testkit::seeds::{self, variable};

use crate::mutants::Mutant;
use crate::writer::stepped;
use story::{EVENTS, Story};
use world::World;

/// So many seeds reach every kind of event.
const SEED_COUNT: u64 = 400;
const STEP_COUNT: usize = 20;
/// A mutant must be noticed within so many seeds.
const SEARCHED_COUNT: u64 = 200;

/// Returns the story of a seed, and the check that has failed, if one has.
fn run(seed: u64) -> (Story, Option<String>) {
    run_steps(seed, World::step)
}

fn run_steps(seed: u64, step: fn(&mut World)) -> (Story, Option<String>) {
    stepped::begin();
    let story = Story::default();
    let life = catch_unwind(AssertUnwindSafe(|| {
        let mut world = World::new(seed, story.clone());
        world.commit("a");
        world.flush(false).unwrap();
        for _ in 0..STEP_COUNT {
            step(&mut world);
            world.check_reports();
        }
        world.rest_and_check();
        world.check_reports();
    }));
    let failure = life.err().map(|panic| match panic.downcast::<String>() {
        Ok(text) => *text,
        Err(panic) => format!("{:?}", panic.downcast_ref::<&str>()),
    });
    (story, failure)
}

#[test]
fn each_reported_state_stays_restorable_through_a_random_life() {
    let chosen = seeds::choose(16, SEED_COUNT);
    let count = chosen.end - chosen.start;
    let (mut counts, mut failures) = (BTreeMap::new(), Vec::new());
    for seed in chosen {
        let (story, failure) = run(seed);
        failures.extend(failure.map(|text| format!("LITEFS_SIM_SEED={seed}: {text}")));
        for (event, count) in story.counts() {
            *counts.entry(event).or_insert(0) += count;
        }
    }
    println!("{count} seeds: {counts:?}");
    assert!(
        failures.is_empty(),
        "{} seeds fail:\n{}",
        failures.len(),
        failures.join("\n")
    );
    let missing = Vec::from_iter(EVENTS.iter().filter(|it| !counts.contains_key(it)));
    assert!(
        missing.is_empty() || count < SEED_COUNT,
        "never happened: {missing:?}"
    );
}

#[test]
fn rare_lives_keep_the_rules() {
    for (seed, life) in [
        (
            135_556_222,
            "a late snapshot of a database that the cluster lacks",
        ),
        (135_556_275, "an archived snapshot between two others"),
        (7_000_211, "a former primary's snapshot after the seam"),
        (9_000_503, "the same at the seam, and a later snapshot"),
        (8_000_273, "a take-over before the seam is checked"),
        (8_000_552, "the same, below the former primary's new line"),
        (8_000_849, "a second failover before the seam is checked"),
        (9_001_180, "a copy of a history that the cluster has left"),
        (26_445_387, "a history whose deletion a failover has ended"),
    ] {
        assert_eq!(run(seed).1, None, "{life}");
    }
}

#[test]
fn a_seed_replays() {
    let seeds = variable("LITEFS_SIM_SEED").map_or(seeds::choose(2, 6), |seed| seed..seed + 1);
    for seed in seeds {
        let (story, failure) = run(seed);
        println!("{}", story.text());
        assert_eq!(failure, None);
        assert!(
            story.text() == run(seed).0.text(),
            "seed {seed} has two stories"
        );
    }
}

/// Asserts that some seed fails a check of `rule` with the mutant, and passes without it.
fn assert_noticed(mutant: Mutant, rule: &str) {
    litefs_mutation::set(&[mutant]);
    let breaks_rule = |seed: &u64| run(*seed).1.is_some_and(|text| text.contains(rule));
    let seed = (0..SEARCHED_COUNT).find(breaks_rule);
    litefs_mutation::clear();
    let seed = seed.unwrap_or_else(|| panic!("no seed notices {mutant:?}"));
    println!("{mutant:?}: seed {seed}");
    assert_eq!(run(seed).1, None);
}

#[test]
#[ignore = "nightly"]
fn a_mutant_that_hides_or_mistakes_a_history_is_noticed() {
    use Mutant::*;
    for mutant in [
        DivergenceUnmarked,
        TimeBuried,
        LossUnreported,
        ForkOfOlderLine,
        RejoinForgotten,
        EqualPositionIgnored,
    ] {
        assert_noticed(mutant, "rule 1");
    }
}

#[test]
#[ignore = "nightly"]
fn a_mutant_that_reports_success_without_a_restorable_state_is_noticed() {
    use Mutant::*;
    for mutant in [LookIsBlind, SnapshotUnread, LagIgnored] {
        assert_noticed(mutant, "rule 2");
    }
}

#[test]
#[ignore = "nightly"]
fn a_mutant_that_moves_the_ownership_by_accident_is_noticed() {
    use Mutant::*;
    for mutant in [
        OldMachineIsOriginal,
        ExpelledAdmitted,
        CopyUnbarred,
        DecisionUnbars,
    ] {
        assert_noticed(mutant, "rule 3");
    }
}

/// The files are seldom mixed so that the last header looks right, so these lives do nothing else.
fn assert_mixed_files_are_mended(step: fn(&mut World), mutant: Mutant) {
    let failure = |seed| run_steps(seed, step).1;
    let mut lagging = (2..SEARCHED_COUNT).step_by(3);
    litefs_mutation::set(&[mutant]);
    let seed = lagging.find(|seed| failure(*seed).is_some_and(|text| text.contains("rule 2")));
    litefs_mutation::clear();
    println!("{mutant:?}: seed {seed:?}");
    assert_eq!(failure(seed.expect("no seed notices the mutant")), None);
}

#[test]
fn uploads_that_a_lagging_store_has_mixed_are_uploaded_again() {
    assert_mixed_files_are_mended(World::repeat_commits_in_other_region, Mutant::SeamUnchecked);
}

#[test]
fn a_successor_mends_the_seam_of_a_primary_that_has_ended_before_its_check() {
    assert_mixed_files_are_mended(World::leave_seam_unchecked, Mutant::SeamForgotten);
}

#[test]
fn only_the_successor_of_a_short_term_downloads_the_backup() {
    for (term_ms, verifies) in [(1000, true), (15_000, false)] {
        stepped::begin();
        let mut world = World::new(0, Story::default());
        for ms in [60_000, term_ms, 60_000] {
            let mut volume = world.owner.volume();
            volume.identity.node = format!("node {}", world.new_number());
            world.succeed_in_region(volume);
            world.commit("a");
            world.flush(false).unwrap();
            world.pass(ms);
        }
        let (_, claim) = crate::claim::read(&world.files).unwrap().unwrap();
        assert_eq!(claim.verified_ms.is_some(), verifies, "after {term_ms} ms");
        assert!(!claim.has_seams && !claim.databases["a"].is_doubted);
    }
}

#[test]
fn a_recovered_cluster_that_reads_an_outdated_claim_gets_its_backup_after_the_lag() {
    stepped::begin();
    let mut world = World::new(2, Story::default());
    world.bucket.lock().lag_ms = 3000;
    world.commit("a");
    world.rest();
    world.recover();
    world.flush(false).unwrap();
    let mut volume = world.owner.volume();
    volume.region = 1 - volume.region;
    world.succeed_in_region(volume);
    assert!(matches!(world.flush(false), Err(crate::Error::Refused(_))));
    world.pass(10_000);
    world.expect_ownership();
}
