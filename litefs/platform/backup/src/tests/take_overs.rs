//! Two clusters that take one backup from each other, and histories that meet again.

use std::sync::Arc;

use litefs_ltx::Txid;

use super::model::*;
use crate::store::{Files, Store};
use crate::writer::Backup;
use crate::{Catalog, Contents, Error, Plan, State, Target};

fn start_other(store: &Arc<Watched>, node: &Arc<Primary>) -> Backup {
    start_filled(store.clone(), node, "other", "none")
}

fn take_over(backup: &Backup) {
    backup.flush(None, true, soon()).unwrap();
}

fn plan(store: &Watched, target: Target) -> Result<Plan, Error> {
    Catalog::open(store, "a")?.plan(target)
}

/// Asserts that the TXID, the time and the list all give a state as the cluster's own.
#[track_caller]
fn assert_own(store: &Watched, state: State) {
    for target in [Target::Txid(state.pos.txid), Target::Time(state.time_ms)] {
        let plan = plan(store, target).and_then(Plan::undiverged);
        assert_eq!(plan.map(|plan| plan.state.pos), Ok(state.pos), "{target:?}");
    }
    let changes = Catalog::open(store, "a")
        .unwrap()
        .changes(Target::Newest, 99)
        .unwrap();
    let listed = Vec::from_iter(changes.iter().filter(|it| it.state.pos == state.pos));
    assert!(
        !listed.is_empty() && listed.iter().all(|it| it.history.is_none()),
        "{listed:?}"
    );
}

#[test]
fn after_a_take_over_and_back_each_commit_is_that_of_the_cluster_that_made_it() {
    // Without a commit, the other cluster stays at a position that production has had too.
    for other_count in [0, 1, 5] {
        let (dir, production) = (scratch(), Arc::<Primary>::default());
        let store = Watched::open(dir.path());
        let backup = start(store.clone(), &production, 1);
        production.commit("a", 5);
        let other = production.replica();
        let own = [(); 3].map(|()| production.commit("a", 5));
        flush(&backup);
        let foreign = Vec::from_iter((0..other_count).map(|_| other.commit("a", 5)));
        take_over(&start_other(&store, &other));
        take_over(&backup);

        assert_newest(&*store, &production, "a");
        own.into_iter().for_each(|state| assert_own(&store, state));
        if let Some(last) = foreign.last() {
            let refusal = plan(&store, Target::Time(last.time_ms)).unwrap_err();
            assert!(refusal.to_string().contains("another cluster"), "{refusal}");
        }
    }
}

#[test]
fn a_commit_that_the_cluster_has_lost_is_not_another_clusters_after_a_take_over_and_back() {
    let (dir, node) = (scratch(), Arc::<Primary>::default());
    let store = Watched::open(dir.path());
    node.commit("a", 5);
    let (old, lost) = (node.replica(), node.commit("a", 5));
    flush(&start(store.clone(), &node, 1));
    let backup = start(store.clone(), &old, 2);
    flush(&backup);
    take_over(&start_other(&store, &old.replica()));
    take_over(&backup);
    let plan = plan(&store, Target::Time(lost.time_ms)).unwrap();
    assert_eq!((plan.state, plan.diverged.is_some()), (lost, true));
}

#[test]
fn a_database_of_the_other_cluster_is_listed_as_a_history_and_not_as_current() {
    let (dir, production) = (scratch(), Arc::<Primary>::default());
    let store = Watched::open(dir.path());
    let backup = start(store.clone(), &production, 1);
    let own = production.commit("a", 5);
    flush(&backup);
    let other = Arc::<Primary>::default();
    let foreign = other.commit("b", 5);
    take_over(&start_other(&store, &other));
    take_over(&backup);

    let members = Contents::read(&*store).unwrap().unwrap().databases;
    for (member, current) in members.iter().zip([Some(own.pos), None]) {
        let recovered = member
            .last_state(&*store)
            .unwrap()
            .map(|plan| plan.state.pos);
        let listed = member
            .listing(&*store)
            .unwrap()
            .current
            .map(|state| state.pos);
        assert_eq!((listed, recovered), (current, current));
    }
    let crate::HistoryEnd { history, last, .. } = members[1].listing(&*store).unwrap().histories[0];
    let named = Catalog::of_history(&*store, "b", Some(history.number)).unwrap();
    assert_eq!(
        (last, named.plan(Target::Newest).unwrap().state),
        (foreign, foreign)
    );
}

#[test]
fn a_state_of_another_cluster_is_not_taken_for_a_position_that_the_node_has_forgotten() {
    let (dir, production) = (scratch(), Arc::<Primary>::default());
    let store = Watched::open(dir.path());
    let backup = start(store.clone(), &production, 1);
    let common = production.commit("a", 5);
    flush(&backup);
    let other = production.replica();
    let foreign = other.commit("a", 5);
    take_over(&start_other(&store, &other));
    (0..3).for_each(|_| _ = production.commit("a", 5));
    production.db("a").content.lock().known_from = Txid(4);
    take_over(&backup);
    assert_own(&store, common);
    assert!(plan(&store, Target::Txid(foreign.pos.txid)).is_err());
}

#[test]
fn a_state_of_a_copy_stays_the_copys_when_the_store_loses_the_next_snapshot() {
    let (dir, production) = (scratch(), Arc::<Primary>::default());
    let store = Watched::open(dir.path());
    let backup = start(store.clone(), &production, 1);
    production.commit("a", 5);
    flush(&backup);
    let other = production.replica();
    let foreign = other.commit("a", 5);
    take_over(&start_other(&store, &other));
    production.commit("a", 5);
    take_over(&backup);
    let snapshot = store.list("a/ltx/9", "").unwrap().pop().unwrap().name;
    store.delete(&[format!("a/ltx/9/{snapshot}")]).unwrap();
    production.commit("a", 5);
    flush(&backup);
    assert_newest(&*store, &production, "a");
    let found = plan(&store, Target::Txid(foreign.pos.txid));
    assert_ne!(found.map(|plan| plan.state.pos), Ok(foreign.pos));
}

#[test]
fn a_take_over_that_has_failed_is_not_made_later() {
    let (dir, old) = (scratch(), Arc::<Primary>::default());
    let (old_store, store) = (Watched::open(dir.path()), Watched::open(dir.path()));
    let old_backup = start(old_store.clone(), &old, 1);
    old.commit("a", 5);
    flush(&old_backup);
    old_store.hook(|_, _| Err(Error::Store("down".into())));
    old_backup.flush(None, true, soon()).unwrap_err();
    let new = old.replica();
    let backup = start_other(&store, &new);
    new.commit("a", 5);
    take_over(&backup);
    old_store.hook(|_, _| Ok(()));
    eventually("the refusal", || {
        has_problem(&old_backup, "belongs to cluster")
    });
    flush(&backup);
    assert_newest(&*store, &new, "a");
}

#[test]
fn a_position_that_a_snapshot_has_skipped_is_lost_only_if_a_later_epoch_has_its_txid() {
    for (epoch, is_lost) in [(None, false), (Some(1), false), (Some(2), true)] {
        let (dir, old) = (scratch(), Arc::<Primary>::default());
        let store = Watched::open(dir.path());
        let old_backup = start(store.clone(), &old, 1);
        let uploaded = old.commit("a", 5);
        flush(&old_backup);
        old_backup.stop();
        let (new, end) = (old.replica(), uploaded.pos.txid.next());
        new.commit("a", 5);
        let db = new.db("a");
        let mut content = db.content.lock();
        (content.log, content.known_from, content.epoch) = (Vec::new(), end, epoch);
        drop(content);
        let backup = start(store.clone(), &new, 3);
        flush(&backup);
        assert_eq!(has_problem(&backup, "behind its backup"), is_lost);
        assert_eq!(
            plan(&store, Target::Txid(uploaded.pos.txid)).is_err(),
            is_lost
        );
    }
}

#[test]
fn of_two_lost_histories_the_newer_is_named_until_it_is_decided() {
    let (dir, volume) = (scratch(), Arc::<Primary>::default());
    let store = Watched::open(dir.path());
    volume.commit("a", 5);
    let mut backups = (1..=3).map(|epoch| {
        let node = volume.replica();
        node.commit("a", 5);
        let backup = start(store.clone(), &node, epoch);
        flush(&backup);
        backup
    });
    let backup = backups.nth(2).unwrap();
    let histories = Catalog::open(&*store, "a").unwrap().histories().unwrap();
    let [older, newer] = [0, 1].map(|index| histories[index].history.number);
    backup.accept(Some("a"), Some(older), soon()).unwrap();
    assert!(has_problem(&backup, &format!("--history {newer} ")));
    backup.accept(Some("a"), Some(newer), soon()).unwrap();
    assert_eq!(backup.health().problem, None);
    assert!(backup.lineage("a").unwrap().has_forked);
    assert!(crate::Lineage::read(&*store, "a").unwrap().has_forked);
}
