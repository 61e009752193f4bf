//! Runs the shipped driver and ledger in a simulated cluster, with a fault at each of their steps.
//!
//! | module | is a model of |
//! |---|---|
//! | `world`, `run` | time, faults and the commits |
//! | `cluster` | Raft, takeovers and streams. `protocol::sim` tests the real rules of those |
//! | `host`, `volume` | the parts of a node on which its driver acts |
//! | `programs` | migrations, servers and visitors, with the checks of what they meet |
//! | `stories` | a platform and an operator |
//! | `sequences` | an operator whose acts a seed draws |
//!
//! There is one database and one clock, and there are no loans. A seed decides the first primary,
//! all delays, and the fate of each proposal that a primary leaves behind.

mod cluster;
mod host;
mod programs;
mod run;
mod sequences;
mod stories;
mod volume;
mod world;

use litefs_mutation::is_on;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use run::run;
use stories::{STORIES, Story};
use world::{FAULTS, Strike};

// The rules that a test switches off.
litefs_mutation::mutants! {
    /// Each node deploys a release that is new to it.
    EachNodeMigrates,
    /// Requests run during an open deploy.
    OpenDeployIgnored,
    /// A replica serves while it applies a migration.
    ExposureIgnored,
    /// A restart ends the exposure.
    ExposureForgotten,
    /// An old machine that wakes makes its release current.
    WakingRollsBack,
    /// A migration first starts on a replica.
    MigrationGuarded,
    /// A release has no rank once its record is gone.
    RanksForgotten,
    /// A wake with other settings is an order.
    WakeOrders,
    AnswerNotAwaited,
    ShareSkipped,
    UndoSkipped,
    UndoBeforeVerdict,
    /// The undo takes back another primary's commits too.
    UndoNeverRefuses,
    /// The next primary ends a deploy before a majority has accepted its epoch.
    AcceptanceSkipped,
    /// The undo takes back the commits of a server's jobs too.
    JobsUndone,
    /// A start with a release that has served is no order.
    RollbackIgnored,
    /// Nor is a start with other settings.
    SettingsIgnored,
    /// Nor is a start after an import.
    ReplacementIgnored,
    OlderReleaseMigrates,
}

/// Runs a story once for each of its steps, nodes and faults. Returns the number of runs.
fn sweep(story: &'static Story, seed: u64) -> Result<usize, String> {
    let mut run_count = 1;
    for step_no in 1..=run(story, seed, &[])? {
        for node in 0..story.node_count {
            for fault in FAULTS {
                run(
                    story,
                    seed,
                    &[Strike {
                        step_no,
                        node,
                        fault,
                    }],
                )?;
                run_count += 1;
            }
        }
    }
    Ok(run_count)
}

/// Runs a story with several faults, which lie a few steps apart.
fn storm(story: &'static Story, seed: u64) -> Result<(), String> {
    let (mut strikes, mut rng) = (Vec::new(), SmallRng::seed_from_u64(!seed));
    let mut step_no = rng.random_range(0..40);
    for _ in 0..rng.random_range(2..8) {
        step_no += rng.random_range(0..8);
        let node = rng.random_range(0..story.node_count);
        let fault = FAULTS[rng.random_range(0..FAULTS.len())];
        strikes.push(Strike {
            step_no,
            node,
            fault,
        });
    }
    run(story, seed, &strikes).map(drop)
}

#[test]
fn each_kind_of_deploy_survives_each_fault_of_each_node_at_each_step() {
    let mut run_count = 0;
    for seed in litefs_testkit::seeds::choose(1, 12) {
        for (story, index) in STORIES.iter().zip(0..) {
            run_count += sweep(story, seed + index).unwrap_or_else(|it| panic!("{it}"));
        }
    }
    println!("{run_count} runs");
}

#[test]
fn each_kind_of_deploy_survives_several_faults_in_a_row() {
    for seed in litefs_testkit::seeds::choose(200, 5000) {
        for story in STORIES {
            storm(story, seed).unwrap_or_else(|it| panic!("{it}"));
        }
    }
}

#[test]
fn the_last_sound_release_serves_after_any_sequence_of_deploys() {
    for seed in litefs_testkit::seeds::choose(1000, 30_000) {
        storm(sequences::draw(seed), seed).unwrap_or_else(|it| panic!("{it}"));
    }
}

#[test]
fn a_sequence_in_which_a_job_is_undone_or_an_order_is_ignored_is_noticed() {
    for (mutant, words) in [
        (Mutant::JobsUndone, "the undo takes back a row"),
        (Mutant::RollbackIgnored, "does not serve again"),
        (Mutant::SettingsIgnored, "does not serve again"),
        (Mutant::ReplacementIgnored, "the schema is missing"),
        (Mutant::OlderReleaseMigrates, "an older release migrates"),
        (Mutant::RanksForgotten, "an older release migrates"),
        (Mutant::WakeOrders, "a wake orders"),
    ] {
        litefs_mutation::set(&[mutant]);
        let mut failures = (0..2000).filter_map(|seed| storm(sequences::draw(seed), seed).err());
        assert!(
            failures.any(|failure| failure.contains(words)),
            "{mutant:?}"
        );
    }
}

fn assert_noticed(mutant: Mutant, story: &str, words: &str) {
    let story = STORIES.iter().find(|it| it.name == story).unwrap();
    litefs_mutation::set(&[mutant]);
    let mut failures = (0..20_000).filter_map(|seed| storm(story, seed).err());
    let failure = failures.next().unwrap_or_default();
    assert!(
        failure.contains(words),
        "{mutant:?} must break {words:?}: {failure}"
    );
}

#[test]
fn a_migration_that_is_not_alone_or_runs_twice_is_noticed() {
    assert_noticed(Mutant::EachNodeMigrates, "migration", "migrates twice");
    assert_noticed(Mutant::OpenDeployIgnored, "crashes", "INV-DEPLOY");
    assert_noticed(Mutant::ExposureIgnored, "migration", "INV-DEPLOY-2");
    assert_noticed(Mutant::ExposureForgotten, "crashes", "INV-DEPLOY-2");
    assert_noticed(Mutant::WakingRollsBack, "old machine wakes", "INV-DEPLOY-2");
    assert_noticed(Mutant::MigrationGuarded, "migration", "INV-DEPLOY-1");
}

#[test]
fn a_failed_release_that_is_not_undone_or_undoes_too_much_is_noticed() {
    assert_noticed(Mutant::AnswerNotAwaited, "answers 500", "INV-DEPLOY-3");
    assert_noticed(Mutant::ShareSkipped, "migration", "INV-DEPLOY-3");
    assert_noticed(Mutant::UndoSkipped, "fails half way", "INV-DEPLOY-2");
    assert_noticed(Mutant::UndoBeforeVerdict, "migration", "INV-DEPLOY-4");
    assert_noticed(Mutant::UndoNeverRefuses, "timers", "INV-DEPLOY-4");
    assert_noticed(Mutant::AcceptanceSkipped, "crashes", "INV-DEPLOY-2");
}
