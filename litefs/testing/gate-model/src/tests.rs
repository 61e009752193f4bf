//! Explores the model with all rules kept, and with each mutant.
//!
//! `GATE_MODEL_BOUNDS=VOTERS,EPOCHS,COMMITS,RESTARTS[,request][,new|birth][,counter]` sets the
//! bounds of one test. There are 3 or 5 voters, and at most 4 epochs and 7 commits.
//! `GATE_MODEL_TRACE=1` prints the shortest trace for each mutant.

use stateright::{Checker, HasDiscoveries, Model};

use crate::model::{Bounds, CONFIRMED_STAYS, Cluster, OUTLASTS_THE_FIRST, RELEASED_STAYS, Start};
use crate::mutant::Mutant;
use crate::state::State;

/// Bounds for the rules of replication.
const fn cluster(epochs: u8, commits: u8, restarts: u8) -> Bounds {
    Bounds {
        epochs,
        commits,
        restarts,
        has_request: false,
        start: Start::Database,
        has_counter: false,
    }
}

/// Bounds for the rules of the gate.
const fn request(epochs: u8, commits: u8, restarts: u8) -> Bounds {
    Bounds {
        has_request: true,
        ..cluster(epochs, commits, restarts)
    }
}

/// The same bounds for a database that does not exist yet.
const fn new(bounds: Bounds) -> Bounds {
    Bounds {
        start: Start::Voters,
        ..bounds
    }
}

/// The same bounds for a cluster that has one voter so far.
const fn birth(bounds: Bounds) -> Bounds {
    Bounds {
        start: Start::Birth,
        ..bounds
    }
}

/// The same bounds for histories whose positions are equal.
const fn counter(bounds: Bounds) -> Bounds {
    Bounds {
        has_counter: true,
        ..bounds
    }
}

/// Explores all states, or stops at the first that breaks the promise.
fn explore<const N: usize>(model: Cluster<N>) -> impl Checker<Cluster<N>> {
    let checker = model.checker().symmetry_fn(State::sorted);
    (checker.finish_when(HasDiscoveries::AnyFailures))
        .spawn_dfs()
        .join()
}

fn broken<const N: usize>(checker: &impl Checker<Cluster<N>>) -> Option<&'static str> {
    let mut properties = [CONFIRMED_STAYS, RELEASED_STAYS, OUTLASTS_THE_FIRST].into_iter();
    properties.find(|name| checker.discovery(name).is_some())
}

fn shortest_trace<const N: usize>(model: Cluster<N>, property: &'static str) -> String {
    let until = HasDiscoveries::AnyOf([property].into());
    let checker = model.checker().finish_when(until).spawn_bfs().join();
    let path = checker.assert_any_discovery(property).into_vec();
    let steps = path.into_iter().filter_map(|(state, action)| {
        let (n, step) = action?;
        let (log, files) = (state.nodes[n].log, state.nodes[n].files);
        let (history, epoch) = (log.history, log.epoch);
        Some(format!(
            "node {n} with log {history:?} of epoch {epoch} and files {files:?}: {step:?}\n"
        ))
    });
    format!("{}not true: {property}", steps.collect::<String>())
}

fn holds<const N: usize>(bounds: Bounds) {
    let mutant = None;
    let model = Cluster::<N> { bounds, mutant };
    let checker = explore(model);
    if let Some(property) = broken(&checker) {
        panic!("{}", shortest_trace(model, property));
    }
    checker.assert_properties();
    let (states, steps) = (checker.unique_state_count(), checker.state_count());
    println!("{N} voters, {bounds:?}: {states} states, {steps} steps");
}

fn found(mutant: Mutant, bounds: Bounds) {
    let model = Cluster::<3> {
        bounds,
        mutant: Some(mutant),
    };
    let checker = explore(model);
    let states = checker.unique_state_count();
    let Some(property) = broken(&checker) else {
        panic!("{mutant:?} is not found in {states} states");
    };
    println!("{mutant:?} is found after {states} states");
    if std::env::var_os("GATE_MODEL_TRACE").is_some() {
        println!("{}", shortest_trace(model, property));
    }
}

#[test]
fn no_confirmed_commit_is_lost() {
    for bounds in [cluster(2, 3, 1), cluster(3, 1, 1), cluster(3, 2, 0)] {
        holds::<3>(bounds);
    }
    holds::<5>(cluster(2, 1, 1));
}

#[test]
fn no_released_commit_is_lost() {
    holds::<3>(request(2, 1, 1));
    holds::<3>(request(2, 2, 0));
}

#[test]
#[ignore = "nightly"]
fn the_promise_holds_for_equal_positions() {
    holds::<3>(counter(request(2, 2, 0)));
    holds::<3>(counter(cluster(3, 2, 0)));
}

#[test]
fn the_promise_holds_from_the_birth_of_a_cluster() {
    holds::<3>(birth(cluster(2, 2, 1)));
}

#[test]
fn the_promise_holds_for_a_new_database_or_the_bounds_that_are_asked_for() {
    let text = std::env::var("GATE_MODEL_BOUNDS").unwrap_or("3,2,2,1,new".into());
    let words: Vec<&str> = text.split(',').collect();
    let numbers: Vec<u8> = words.iter().map_while(|word| word.parse().ok()).collect();
    let [voters, epochs @ 2..=4, commits @ 1..=7, restarts] = numbers[..] else {
        panic!("GATE_MODEL_BOUNDS={text} is not valid; 3,3,2,1,request is");
    };
    let bounds = Bounds {
        has_request: words.contains(&"request"),
        start: match () {
            () if words.contains(&"birth") => Start::Birth,
            () if words.contains(&"new") => Start::Voters,
            () => Start::Database,
        },
        has_counter: words.contains(&"counter"),
        ..cluster(epochs, commits, restarts)
    };
    match voters {
        3 => holds::<3>(bounds),
        5 => holds::<5>(bounds),
        _ => panic!("GATE_MODEL_BOUNDS={text} needs 3 or 5 voters"),
    }
}

macro_rules! mutant_is_found {
    ($($name:ident: $mutant:ident within $bounds:expr,)*) => {
        $(
            #[test]
            fn $name() {
                found(Mutant::$mutant, $bounds);
            }
        )*
    };
}

mutant_is_found! {
    a_minority_that_confirms_is_found: MinorityConfirms within cluster(2, 1, 0),
    a_majority_without_the_primary_is_found: PrimaryNotNeeded within cluster(2, 2, 1),
    a_primary_that_counts_itself_unsynced_is_found: OwnLogNotSynced within cluster(2, 1, 1),
    a_primary_that_counts_itself_after_a_fence_is_found: CountsAfterFence within cluster(2, 1, 0),
    an_acknowledgement_before_the_sync_is_found: AckBeforeSync within cluster(2, 1, 1),
    a_report_of_an_unsynced_record_is_found: ReportBeforeSync within cluster(2, 2, 1),
    an_acknowledgement_of_another_history_is_found: AckByTxid within cluster(3, 2, 0),
    acknowledgements_of_an_older_epoch_are_found: OldEpochAcks within cluster(4, 1, 0),
    acknowledgements_before_acceptance_are_found: UnacceptedCounts within new(cluster(3, 1, 0)),
    commits_recovered_in_a_newer_epoch_are_found: RecoveredInSeenEpoch within cluster(3, 2, 1),
    a_discarded_queue_is_found: QueueDiscarded within request(2, 1, 0),
    a_report_without_the_queue_is_found: QueueNotReported within request(2, 1, 0),
    a_confirmation_of_another_history_is_found: BelievesByTxid within request(2, 2, 0),
    a_confirmation_of_another_epoch_is_found: BelievesAcrossEpochs within request(2, 2, 0),
    commits_that_are_known_by_position_are_found: KnownByPosition within counter(request(2, 2, 0)),
    epochs_that_compaction_forgets_are_found: CompactionForgetsEpochs within counter(request(2, 3, 0)),
    a_first_primary_that_confirms_alone_is_found: OpensAlone within birth(cluster(2, 1, 0)),
    a_confirmation_during_a_snapshot_is_found: ConfirmsWhileFrozen within request(2, 2, 0),
    a_mark_during_a_snapshot_is_found: MarksWhileFrozen within request(2, 1, 0),
    a_number_that_survives_a_snapshot_is_found: NumberSurvivesSnapshot within request(2, 2, 0),
    a_number_that_changes_before_the_files_is_found: NumberChangesFirst within request(2, 2, 0),
    a_number_that_changes_too_late_is_found: NumberChangesLast within request(2, 2, 0),
    a_number_that_survives_a_restart_is_found: NumberSurvivesRestart within request(2, 1, 1),
    a_number_that_is_noted_late_is_found: NumberNotedLate within request(2, 2, 0),
    a_number_that_is_checked_first_is_found: NumberCheckedFirst within request(2, 2, 0),
    a_mark_before_the_read_is_found: MarkBeforeRead within request(2, 1, 0),
    a_mark_without_a_capture_is_found: MarkWithoutCapture within request(2, 1, 0),
    a_response_that_is_not_held_is_found: MarkIgnored within request(2, 1, 0),
    an_offer_before_the_primarys_sync_is_found: OfferBeforeSync within request(2, 1, 1),
    an_offer_taken_before_the_voters_sync_is_found: OfferTakenUnsynced within request(2, 1, 1),
    an_offer_taken_after_a_fence_is_found: OfferTakenAfterFence within request(2, 1, 0),
    an_offer_kept_for_the_next_stream_is_found: OfferOutlivesStream within request(2, 2, 0),
}
