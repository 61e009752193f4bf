//! Clusters that are behind their backup, copies of a cluster, and machines that come back.

use std::sync::Arc;

use litefs_ltx::Txid;

use super::model::*;
use crate::{Catalog, Contents, Error, HistoryEnd, Private, Target};

#[test]
fn a_start_on_an_old_volume_buries_no_state_and_is_a_problem_until_an_operator_decides() {
    for new_count in [0, 5] {
        let (dir, node) = (scratch(), Arc::<Primary>::default());
        let store = Watched::open(dir.path());
        node.commit("a", 5);
        let old = node.replica();
        let paid = [(); 3].map(|()| node.commit("a", 5));
        flush(&start(store.clone(), &node, 1));
        (0..new_count).for_each(|_| _ = old.commit("a", 5));
        flush(&start(store.clone(), &old, 2));
        assert_newest(&*store, &old, "a");

        let histories = Catalog::open(&*store, "a").unwrap().histories().unwrap();
        let HistoryEnd {
            history,
            last,
            is_cut,
        } = histories[0];
        assert!(!is_cut);
        assert_eq!((history.first_txid, last), (Txid(2), paid[2]));
        let named = Catalog::of_history(&*store, "a", Some(history.number)).unwrap();
        for state in paid {
            assert_eq!(
                named.plan(Target::Txid(state.pos.txid)).unwrap().state,
                state
            );
            let by_time = Catalog::open(&*store, "a")
                .unwrap()
                .plan(Target::Time(state.time_ms));
            assert_eq!(by_time.as_ref().unwrap().state, state);
            assert!(by_time.unwrap().undiverged().is_err());
        }

        let backup = start(store.clone(), &old, 3);
        flush(&backup);
        assert!(has_problem(
            &backup,
            &format!("--history {}", history.number)
        ));
        backup.flush(None, true, soon()).unwrap();
        assert_eq!(backup.health().problem, None);
    }
}

#[test]
fn a_database_that_only_the_backup_has_is_a_problem() {
    let (dir, node) = (scratch(), Arc::<Primary>::default());
    let store = Watched::open(dir.path());
    node.commit("a", 5);
    let old = node.replica();
    node.commit("new tenant", 5);
    flush(&start(store.clone(), &node, 1));
    let backup = start(store.clone(), &old, 2);
    eventually("a problem", || has_problem(&backup, "--db='new tenant'"));
    backup.flush(None, true, soon()).unwrap();
    assert_eq!(backup.health().problem, None);
    assert_newest(&*store, &node, "new tenant");
}

#[test]
fn a_restore_by_time_gives_a_state_of_a_copy_only_if_its_history_is_named() {
    let (dir, production) = (scratch(), Arc::<Primary>::default());
    let store = Watched::open(dir.path());
    let backup = start(store.clone(), &production, 1);
    production.commit("a", 5);
    flush(&backup);
    let staging = production.replica();
    let staging_backup = start_filled(store.clone(), &staging, "staging", "LFSC1");
    let foreign = staging.commit("a", 5);
    flush(&staging_backup);

    // Production may be the old machine of a recovery, until it commits.
    assert!(matches!(
        backup.flush(None, false, soon()),
        Err(Error::Refused(_))
    ));
    production.commit("a", 5);
    backup.changed("a");
    eventually("an upload", || {
        let newest = restore(&*store, "a", Target::Newest);
        newest.is_ok_and(|(state, _)| state.pos != foreign.pos)
    });
    flush(&backup);
    assert_eq!(backup.health().problem, None);

    let (catalog, then) = (
        Catalog::open(&*store, "a").unwrap(),
        Target::Time(foreign.time_ms),
    );
    assert!(
        catalog
            .plan(then)
            .is_err_and(|e| e.to_string().contains("another cluster"))
    );
    let number = catalog.histories().unwrap()[0].history.number;
    let named = Catalog::of_history(&*store, "a", Some(number)).unwrap();
    assert_eq!(named.plan(then).unwrap().state, foreign);
}

#[test]
fn the_claim_has_the_settings_and_keeps_a_removed_database_private() {
    let (dir, node) = (scratch(), Arc::<Primary>::default());
    let store = Watched::open(dir.path());
    let backup = start(store.clone(), &node, 1);
    node.commit("a", 5);
    flush(&backup);
    let private = Some(Private {
        mode: 0o600,
        owner: (7, 7),
    });
    node.db("a").content.lock().private = private;
    *node.settings.lock() = Some("gated".into());
    backup.settings_changed();
    eventually("the settings", || {
        Contents::read(&*store).is_ok_and(|it| it.unwrap().settings == Some("gated".into()))
    });
    node.commit("a", 0);
    flush(&backup);
    assert_eq!(crate::private(&*store, "a", Txid(1)), Ok(private));
}
