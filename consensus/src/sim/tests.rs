//! Many seeds, one seed again, and the same with faults put in on purpose.
//!
//! `litefs_testkit::seeds` says which seeds run, and how to replay one.

use std::ops::Range;

use litefs_testkit::seeds;

use super::chaos::{self, Failure, Report};
use super::mutants::Mutant;

/// Runs seeds until one fails. A panic counts as a failure, because a mutant may cause one.
fn run_seeds(chosen: Range<u64>, mutant: Option<Mutant>) -> Result<Vec<Report>, Failure> {
    seeds::run(chosen, |seed| {
        litefs_mutation::set(mutant.as_slice());
        std::panic::catch_unwind(|| chaos::run(seed)).unwrap_or_else(|_| {
            let (what, story) = ("panic, see above".to_owned(), String::new());
            Err(Failure { seed, what, story })
        })
    })
}

fn explain(failure: &Failure) -> String {
    let Failure { seed, what, story } = failure;
    format!(
        "{story}\nseed {seed}: {what}\n\
         replay: LITEFS_SIM_SEED={seed} cargo test -p litefs-consensus replays -- --nocapture"
    )
}

#[test]
fn whatever_happens_the_invariants_hold() {
    let chosen = seeds::choose(50, 1500);
    let count = chosen.end - chosen.start;
    let reports = match run_seeds(chosen, None) {
        Ok(reports) => reports,
        Err(failure) => panic!("{}", explain(&failure)),
    };
    let sum = |f: fn(&Report) -> u64| reports.iter().map(f).sum::<u64>();
    let acknowledged = sum(|r| r.acknowledged as u64);
    let (epochs, transfers) = (sum(|r| r.epochs), sum(|r| r.transfers));
    println!("{count} seeds: {acknowledged} commits, {epochs} epochs, {transfers} transfers");
    // Runs in which nothing happens would prove nothing.
    assert!(acknowledged > count && epochs > 4 * count && transfers * 10 > count);
}

#[test]
fn a_seed_replays() {
    if let Some(seed) = seeds::variable("LITEFS_SIM_SEED") {
        match chaos::run(seed) {
            Ok(report) => println!("seed {seed}: {report:?}"),
            Err(failure) => panic!("{}", explain(&failure)),
        }
        return;
    }
    for seed in seeds::choose(4, 20) {
        let (a, b) = (chaos::run(seed), chaos::run(seed));
        assert_eq!(a.expect("holds"), b.expect("holds"), "seed {seed}");
    }
}

/// Returns the first seed that notices a fault.
fn found(mutant: Mutant, within: u64) {
    match run_seeds(0..within, Some(mutant)) {
        Ok(_) => panic!("{mutant:?} is not found by {within} seeds"),
        Err(failure) => println!("{mutant:?}: seed {}: {}", failure.seed, failure.what),
    }
}

macro_rules! mutant_is_found {
    ($($name:ident: $mutant:ident within $within:literal,)*) => {
        $(
            #[test]
            #[ignore = "nightly"]
            fn $name() {
                found(Mutant::$mutant, $within);
            }
        )*
    };
}

mutant_is_found! {
    a_log_that_is_not_synced_is_found: LogNotSynced within 50,
    a_restart_without_a_wait_is_found: NoRestartWait within 200,
    a_lease_from_the_answer_is_found: LeaseFromAnswer within 1000,
    a_lease_that_is_too_long_is_found: LeaseTooLong within 200,
    a_transfer_that_keeps_the_lease_is_found: TransferKeepsLease within 500,
    a_candidate_that_breaks_its_promise_is_found: StandsWhileBound within 200,
    a_leader_that_lacks_committed_entries_is_found: LeadsBeforeCommit within 100,
    a_lease_over_a_suspension_is_found: IgnoresSuspension within 500,
    a_lease_over_a_pause_by_the_host_is_found: IgnoresJumps within 500,
    a_refused_connection_that_ends_a_promise_is_found: HintEndsPromise within 200,
}
