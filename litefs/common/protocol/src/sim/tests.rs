//! The tests run many seeds, with all rules kept and with mutants.
//!
//! `litefs_testkit::seeds` says which seeds run, and how to replay one.

use litefs_mutation::{Listed, set};
use litefs_testkit::seeds::{self, variable};

use super::chaos::offers::{Drill, loses_a_response};
use super::chaos::sleeps::FIRST_SLEEP_SEED;
use super::chaos::{self, Failure, Report};
use super::distance::FIRST_FAR_SEED;
use super::files::FIRST_FILES_SEED;
use super::gates::{FIRST_COUNTER_SEED, FIRST_GATED_SEED};
use super::loans::FIRST_LOAN_SEED;
use super::members::{FIRST_PLATFORM_SEED, FIRST_VOLUME_SEED};
use super::mutants::Mutant;
use super::offers::FIRST_OFFER_SEED;
use super::raft::Durability;
use super::regions::FIRST_REGION_SEED;
use super::world::{Counts, MS};

/// Runs seeds until one fails.
fn run_seeds(first: u64, count: u64, mutants: &[Mutant]) -> Result<Vec<Report>, Failure> {
    seeds::run(first..first + count, |seed| {
        set(mutants);
        // A failure runs again, for its story.
        chaos::run(seed, false).map_err(|first| chaos::run(seed, true).err().unwrap_or(first))
    })
}

fn explain(failure: &Failure) -> String {
    let Failure { seed, what, story } = failure;
    format!(
        "{story}\nseed {seed}: {what}\n\
         replay: LITEFS_SIM_SEED={seed} cargo test -p litefs-protocol sim::tests::a_seed_replays -- --nocapture"
    )
}

#[test]
fn whatever_happens_the_invariants_hold() {
    let counts = invariants_hold(0, 50, 1000);
    for reached in [
        "a candidate fences, and loses",
        "a stream outlasts a lapse of the lease",
        "a winner waits for no stragglers",
        "changes of the lease",
    ] {
        assert!(counts.contains_key(reached), "no {reached}");
    }
}

#[test]
fn across_regions_the_invariants_hold() {
    let counts = invariants_hold(FIRST_FAR_SEED, 4, 60);
    for reached in ["commits of a quorum", "packets that are sent again"] {
        assert!(counts.contains_key(reached), "no {reached}");
    }
}

#[test]
fn writes_go_on_while_regions_are_lost_and_machines_come_and_go() {
    let counts = invariants_hold(FIRST_REGION_SEED, 6, 60);
    for reached in [
        "writes go on without a region",
        "writes go on without the added machines",
        "writes go on without one added machine",
        "writes go on after a blue-green deploy",
        "writes go on after a handoff to a standby",
        "cuts between two sets of voters",
        "commits of a quorum",
    ] {
        assert!(counts.contains_key(reached), "no {reached}");
    }
    invariants_hold(FIRST_GATED_SEED + FIRST_REGION_SEED, 1, 10);
}

#[test]
fn votes_that_ignore_regions_or_ages_are_found() {
    // Each search begins at a seed that is known to show the fault.
    for (mutant, first, fault) in [
        (Mutant::RegionsIgnored, 4, "without a region"),
        (Mutant::AgeIgnored, 10, "after a blue-green deploy"),
        (Mutant::AgeIgnored, 18, "without the added machines"),
    ] {
        set(&[mutant]);
        let mut seeds = FIRST_REGION_SEED + first..FIRST_REGION_SEED + 100;
        let shows = |seed: &u64| chaos::run(*seed, false).is_err_and(|it| it.what.contains(fault));
        let Some(seed) = seeds.find(shows) else {
            panic!("with {mutant:?}, writes still go on {fault}");
        };
        println!("{mutant:?}, seed {seed}: no writes {fault}");
    }
}

#[test]
fn while_a_platform_replaces_machines_the_invariants_hold() {
    let counts = invariants_hold(FIRST_PLATFORM_SEED, 15, 150);
    for reached in ["machines destroyed", "changes of the voters"] {
        assert!(counts.contains_key(reached), "no {reached}");
    }
}

#[test]
fn while_a_platform_restores_volumes_the_invariants_hold() {
    let counts = invariants_hold(FIRST_VOLUME_SEED, 15, 150);
    for reached in [
        "volumes restored",
        "logs that rot",
        "reverted commits that a majority has",
        "a copy waits",
        "an ill primary gives its role away",
    ] {
        assert!(counts.contains_key(reached), "no {reached}");
    }
}

#[test]
fn while_nodes_sleep_and_wake_the_invariants_hold() {
    let mut counts = invariants_hold(FIRST_SLEEP_SEED, 12, 300);
    for kind in [
        FIRST_PLATFORM_SEED,
        FIRST_VOLUME_SEED,
        FIRST_FAR_SEED,
        FIRST_GATED_SEED,
        FIRST_GATED_SEED + FIRST_REGION_SEED,
        FIRST_OFFER_SEED + FIRST_LOAN_SEED + FIRST_FILES_SEED + FIRST_GATED_SEED,
    ] {
        counts.extend(invariants_hold(FIRST_SLEEP_SEED + kind, 1, 20));
    }
    for reached in [
        "sleeps of all nodes",
        "sleeps without a vote",
        "nodes that sleep on",
        "wakes for a visitor",
        "disks lost in a sleep",
    ] {
        assert!(counts.contains_key(reached), "no {reached}");
    }
}

#[test]
fn the_end_of_a_change_of_voters_confirms_what_has_waited_for_it() {
    if let Err(failure) = run_seeds(FIRST_GATED_SEED + 479_161, 1, &[]) {
        panic!("{}", explain(&failure));
    }
}

#[test]
fn with_gated_no_released_commit_is_lost() {
    let counts = invariants_hold(FIRST_GATED_SEED, 8, 100);
    for reached in [
        "responses released on a primary",
        "responses released on a replica",
        "responses refused for their history number",
    ] {
        assert!(counts.contains_key(reached), "no {reached}");
    }
    for first in [FIRST_PLATFORM_SEED, FIRST_VOLUME_SEED, FIRST_FAR_SEED] {
        invariants_hold(FIRST_GATED_SEED + first, 1, 10);
    }
}

#[test]
fn with_offers_no_released_commit_is_lost() {
    let first = FIRST_OFFER_SEED + FIRST_GATED_SEED;
    let counts = invariants_hold(first, 6, 100);
    for reached in [
        "offers that confirm a commit",
        "early responses released",
        "early responses released in a later epoch",
        "early responses refused",
    ] {
        assert!(counts.contains_key(reached), "no {reached}");
    }
    for kind in [
        FIRST_PLATFORM_SEED,
        FIRST_VOLUME_SEED,
        FIRST_FAR_SEED,
        FIRST_COUNTER_SEED - FIRST_GATED_SEED,
        FIRST_FILES_SEED,
        FIRST_LOAN_SEED,
    ] {
        invariants_hold(first + kind, 1, 10);
    }
}

#[test]
fn broken_rules_of_offers_are_found() {
    for (mutant, drill) in [
        (Mutant::OfferBeforeSync, Drill::PrimaryUnsynced),
        (Mutant::OfferTakenUnsynced, Drill::VoterUnsynced),
        (Mutant::OfferTakenAfterFence, Drill::LateStream),
        (Mutant::OfferOutlivesStream, Drill::OfferAlone),
    ] {
        set(&[mutant]);
        let found = (0..40).find(|seed| loses_a_response(*seed, drill) == Some(true));
        let seed = found.unwrap_or_else(|| panic!("{mutant:?} is not found"));
        println!("{mutant:?}, seed {seed}");
        litefs_mutation::clear();
        let kept = Vec::from_iter((0..seed + 4).filter_map(|seed| loses_a_response(seed, drill)));
        assert!(
            !kept.is_empty() && !kept.contains(&true),
            "{drill:?}: {kept:?}"
        );
    }
}

#[test]
fn with_loans_the_invariants_hold() {
    let counts = invariants_hold(FIRST_LOAN_SEED, 12, 200);
    for reached in [
        "forwarded commits",
        "forwarded commits that fail",
        "loans that expire",
        "loans recalled",
    ] {
        assert!(counts.contains_key(reached), "no {reached}");
    }
    for first in [FIRST_GATED_SEED, FIRST_FAR_SEED] {
        invariants_hold(FIRST_LOAN_SEED + first, 2, 30);
    }
}

#[test]
fn broken_rules_of_loans_are_found() {
    for (mutant, fault) in [
        (Mutant::AnyLoanCommits, "without its loan"),
        (Mutant::LoanOutlivesEpoch, "outlives its epoch"),
        (Mutant::LaterRequestsIgnored, "during a request"),
        (Mutant::RequestBeginsInLoan, "during a loan"),
        (Mutant::LoanCountsFromResponse, "on the primary first"),
    ] {
        let Err(Failure { seed, what, .. }) = run_seeds(FIRST_LOAN_SEED, 100, &[mutant]) else {
            panic!("{mutant:?} is not found");
        };
        println!("{mutant:?}, seed {seed}");
        assert!(what.contains(fault), "{mutant:?}: {what}");
    }
}

#[test]
fn loans_and_requests_take_turns_beside_long_polls() {
    let is_fair = |seed| {
        let [request_ms, borrower_ms] = chaos::waits_beside_loans(seed);
        println!("a request waits {request_ms} ms, a borrower {borrower_ms} ms");
        request_ms < 1_000 && u128::from(borrower_ms) < crate::timing::FORWARD_PATIENCE.as_millis()
    };
    assert!((0..4).all(is_fair));
    for mutant in [
        Mutant::WantedLoanStays,
        Mutant::RequestsNeverHeld,
        Mutant::YoungPollsAwaited,
    ] {
        set(&[mutant]);
        assert!(!(0..4).all(is_fair), "{mutant:?} is not found");
    }
}

#[test]
fn no_row_overtakes_its_file() {
    let counts = invariants_hold(FIRST_FILES_SEED, 10, 300);
    assert!(counts.contains_key("rows come before their files"));
    invariants_hold(FIRST_FILES_SEED + FIRST_GATED_SEED, 2, 50);
    // Lost files come back beside a database that began without them.
    // In the other two, a winner keeps a database that is older or newer than the files.
    for seed in [24_035_571_421, 24_001_000_081, 24_004_000_183] {
        if let Err(failure) = run_seeds(seed, 1, &[]) {
            panic!("{}", explain(&failure));
        }
    }
    for (seed, mutant, others) in [
        // A winner fetches a snapshot of the files, and in its next attempt rows from another node.
        (24_040_601_381, Mutant::CopiedFilesWin, &[][..]),
        // A former primary commits a file and its row after its report.
        (
            24_115_944_021,
            Mutant::TakesUnreported,
            &[Mutant::ReportsWhileDemoting],
        ),
    ] {
        for mutants in [&[], others] {
            if let Err(failure) = run_seeds(seed, 1, mutants) {
                panic!("{}", explain(&failure));
            }
        }
        let mutants = [others, &[mutant]].concat();
        assert!(run_seeds(seed, 1, &mutants).is_err(), "{mutant:?}");
    }
    for mutant in [Mutant::RowsOvertake, Mutant::FilesFetchedWithRows] {
        let found = run_seeds(FIRST_FILES_SEED, 50, &[mutant]).err();
        assert!(
            found.is_some_and(|it| it.what.contains("its file")),
            "{mutant:?} is not found"
        );
    }
}

#[test]
fn a_row_that_one_epoch_has_lost_comes_back_with_its_file() {
    let ends = |mutants: &[Mutant]| {
        set(mutants);
        Vec::from_iter((0..8).filter_map(chaos::loses_for_one_epoch))
    };
    let (right, wrong) = (ends(&[]), ends(&[Mutant::LaterFilesWin]));
    assert!(right.contains(&(true, true)), "{right:?}");
    assert!(!right.contains(&(true, false)), "{right:?}");
    assert!(wrong.contains(&(true, false)), "{wrong:?}");
}

#[test]
fn equal_positions_confirm_no_lost_commit() {
    let counts = invariants_hold(FIRST_COUNTER_SEED, 6, 60);
    for reached in ["twins", "commits whose descent cannot be shown"] {
        assert!(counts.contains_key(reached), "no {reached}");
    }
}

#[test]
fn commits_that_are_known_by_their_position_are_found() {
    for mutant in [Mutant::KnownByPosition, Mutant::UnknownDescentCounts] {
        let found = run_seeds(FIRST_COUNTER_SEED, 6, &[mutant]);
        assert!(found.is_err(), "{mutant:?} is not found");
    }
}

#[test]
fn a_new_cluster_survives_its_first_node_unless_that_confirms_alone() {
    for durability in [Durability::Quorum, Durability::Gated] {
        let run = |seed| chaos::birth::lose_the_first_node(seed, durability);
        litefs_mutation::clear();
        assert_eq!((0..20).try_for_each(run), Ok(()), "{durability:?}");
        set(&[Mutant::OpensAlone]);
        assert!((0..20).try_for_each(run).is_err(), "{durability:?}");
    }
}

#[test]
#[ignore = "nightly"]
fn votes_that_move_without_a_barrier_are_found() {
    assert!(run_seeds(FIRST_PLATFORM_SEED, 300, &[Mutant::NoBarrier]).is_err());
}

#[test]
#[ignore = "nightly"]
fn broken_rules_for_ill_and_restored_disks_are_found() {
    for mutant in [
        Mutant::IllPrimaryStays,
        Mutant::UndrainedAsDrained,
        Mutant::RestoredVoterCounts,
    ] {
        let found = run_seeds(FIRST_VOLUME_SEED, 300, &[mutant]);
        assert!(found.is_err(), "{mutant:?} is not found");
    }
}

#[test]
#[ignore = "nightly"]
fn across_regions_a_broken_takeover_is_found() {
    for mutant in [Mutant::FenceSkipped, Mutant::OpensBeforeFetch] {
        let found = run_seeds(FIRST_FAR_SEED, 60, &[mutant]);
        assert!(found.is_err(), "{mutant:?} is not found");
    }
}

/// Runs the seeds of one kind, which begin at `base`. Prints and returns what they reached.
fn invariants_hold(base: u64, quick_count: u64, nightly_count: u64) -> Counts {
    let chosen = seeds::choose(quick_count, nightly_count);
    let (first, count) = (base + chosen.start, chosen.end - chosen.start);
    let reports = match run_seeds(first, count, &[]) {
        Ok(reports) => reports,
        Err(failure) => panic!("{}", explain(&failure)),
    };
    let mut counts = Counts::new();
    for (what, n) in reports.iter().flat_map(|report| &report.counts) {
        let count = counts.entry(what).or_default();
        *count = if what.starts_with("longest") {
            *n.max(count)
        } else {
            *count + n
        };
    }
    println!("{count} seeds:");
    for (what, n) in &counts {
        println!("{n:>9} {what}");
    }
    counts
}

#[test]
fn with_syncs_of_200_ms_another_node_opens_writes_within_3_s() {
    let mut times: Vec<_> = (0..50)
        .map(|seed| chaos::failover(seed, 200 * MS) / MS)
        .collect();
    times.sort_unstable();
    println!("median {} ms, worst {} ms", times[25], times[49]);
    assert!(times[49] < 3_000, "{times:?}");
}

#[test]
fn an_old_primary_catches_up_after_a_commit_that_outlived_its_role() {
    let heals = |has_other| (0..5).all(|seed| chaos::heals_after_a_late_commit(seed, has_other));
    assert!(heals(false) && heals(true));
    // Here the next primary has used the same TXID by then.
    assert!(run_seeds(152_653_961, 1, &[]).is_ok());
    // Here another database still has its writer.
    assert!(run_seeds(26_445_475, 1, &[]).is_ok());
    set(&[Mutant::LateCommitsUntold]);
    assert!(!heals(false) && !heals(true));
}

#[test]
fn a_commit_after_the_fence_is_found() {
    let failures = || Vec::from_iter((0..10).filter_map(chaos::drills::commit_after_the_fence));
    assert_eq!(failures(), [""; 0]);
    set(&[Mutant::CommitAfterFence]);
    let found = failures();
    let is_lost = |what: &String| what.contains("acknowledged by a quorum");
    assert!(found.iter().any(is_lost), "{found:?}");
}

#[test]
fn a_seed_replays() {
    if let Some(seed) = variable("LITEFS_SIM_SEED") {
        match chaos::run(seed, true) {
            Ok(report) => println!("seed {seed}: {report:?}"),
            Err(failure) => panic!("{}", explain(&failure)),
        }
        return;
    }
    for seed in seeds::choose(3, 20).chain([FIRST_FAR_SEED, FIRST_LOAN_SEED]) {
        let (a, b) = (chaos::run(seed, false), chaos::run(seed, false));
        assert_eq!(a.expect("holds"), b.expect("holds"), "seed {seed}");
    }
}

/// Prints the first seed whose run fails with `mutants` enabled. The search tries the seeds from
/// `first` up to `within`, and then those below `first`.
fn found(mutants: &[Mutant], first: u64, within: u64) {
    match run_seeds(first, within - first, mutants).and_then(|_| run_seeds(0, first, mutants)) {
        Ok(_) => panic!("{mutants:?} is not found by {within} seeds"),
        Err(failure) => println!(
            "{:<38} seed {:>5} of {within}: {}",
            format!("{mutants:?}"),
            failure.seed,
            failure.what.lines().next().unwrap_or_default()
        ),
    }
}

/// `LITEFS_SIM_MUTANTS=A,B` says which rules are off at once.
#[test]
#[ignore = "a tool"]
fn tool_searches_for_mutants() {
    let names = std::env::var("LITEFS_SIM_MUTANTS").expect("LITEFS_SIM_MUTANTS names mutants");
    let named = |name: &str| Mutant::ALL.iter().copied().find(|m| m.name() == name);
    let all: Vec<Mutant> = names
        .split(',')
        .map(|name| named(name).expect("the name of a fault"))
        .collect();
    let within = variable("LITEFS_SIM_SEEDS").unwrap_or(2000);
    match variable("LITEFS_SIM_FIRST") {
        Some(FIRST_GATED_SEED) => found_with_gated(all[0], within),
        _ => found(&all, 0, within),
    }
}

/// Asserts that a mutant loses a released commit within so many gated seeds.
fn found_with_gated(mutant: Mutant, within: u64) {
    let Err(failure) = run_seeds(FIRST_GATED_SEED, within, &[mutant]) else {
        panic!("{mutant:?} is not found by {within} gated seeds");
    };
    let (seed, what) = (failure.seed, &failure.what);
    println!("{mutant:?}, seed {seed}: {what}");
    assert!(what.contains("released"), "{}", explain(&failure));
}

macro_rules! gated_mutant_is_found {
    ($($name:ident: $mutant:ident within $within:literal,)*) => {
        $(
            #[test]
            fn $name() {
                found_with_gated(Mutant::$mutant, $within);
            }
        )*
    };
}

gated_mutant_is_found! {
    with_gated_a_majority_without_the_primary_is_found: PrimaryNotNeeded within 30,
    with_gated_a_mark_without_a_capture_is_found: MarkWithoutCapture within 30,
}

macro_rules! mutant_is_found {
    ($($name:ident: $($mutant:ident)and+ within $within:literal $(from $first:literal)?,)*) => {
        $(
            #[test]
            #[ignore = "nightly"]
            fn $name() {
                found(&[$(Mutant::$mutant),+], 0 $(+ $first)?, $within);
            }
        )*
    };
}

mutant_is_found! {
    a_takeover_without_a_fence_is_found: FenceSkipped within 50,
    a_fence_of_a_minority_is_found: MinorityFenced within 50,
    writes_opened_before_the_fetch_are_found: OpensBeforeFetch within 50,
    the_first_report_instead_of_the_best_is_found: FirstReport within 100,
    an_acknowledgement_before_the_sync_is_found: AckBeforeSync within 100,
    a_primary_that_counts_itself_unsynced_is_found: OwnLogNotSynced within 100,
    acceptance_told_once_is_found: ToldOnce within 100,
    what_was_there_before_a_connection_and_is_not_acknowledged_is_found: RestartNotAcked within 100,
    acknowledgements_of_an_older_epoch_are_found: OldEpochAcks within 100,
    a_bound_that_is_ignored_is_found: BoundIgnored within 100,
    a_lower_epoch_that_is_taken_is_found: LowerEpochTaken within 200,
    diverged_transactions_that_are_not_kept_are_found: BranchDropped within 200,
    acknowledgements_before_acceptance_are_found: UnacceptedCounts within 500,
    an_empty_disk_with_the_old_id_is_found: EmptyDiskKeepsId within 300,
    a_copy_that_keeps_its_epoch_is_found: CopyKeepsEpoch within 200,
    a_compacted_range_that_keeps_its_epoch_is_found: CompactedKeepsEpoch within 300,
    voters_changed_without_a_barrier_are_found: NoBarrier within 500 from 280,
    a_position_in_another_history_that_counts_is_found: AckByTxid within 500,
    a_forgotten_acceptance_is_found: AcceptedForgotten within 300,
    a_database_reopened_after_the_fence_is_found: ReopenedAfterFence within 300,
    a_copy_that_is_not_acknowledged_is_found: CopyNotAcked within 1000,
    a_role_given_up_for_nothing_is_found: GivenUpForNothing within 300,
    an_epoch_that_outlives_its_lease_is_found: LeaseIgnored within 200,
    a_choice_by_txid_only_is_found: TxidOnly within 300,
    a_bound_that_begins_anew_is_found: BacklogBeginsEmpty within 100,
    a_fetch_that_waits_forever_is_found: WaitsForever within 300,
    a_new_epoch_that_is_resumed_without_a_fence_is_found: ResumesAnyEpoch within 500,
    a_refused_connection_that_ends_a_promise_is_found: HintEndsPromise within 100,
    a_program_that_is_never_cut_off_is_found: HolderStays within 400,
    reports_of_a_lost_election_that_count_are_found: EarlyReportsKept within 300,
    a_handoff_without_a_drain_is_found: DrainSkipped within 100,
    a_restart_that_forgets_a_long_promise_is_found: RestartForgetsLength within 100,
}
