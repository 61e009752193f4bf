//! One primary: what it uploads, what that costs, and what it deletes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use litefs_ltx::Txid;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::model::*;
use crate::store::{Files, Store};
use crate::writer::{Backup, Node, Settings};
use crate::{Catalog, Contents, Error, Target};

const DAY_MS: i64 = 24 * 3600 * 1000;

fn restarts(settings: &Settings) -> u64 {
    settings.counters.restarts.load(SeqCst)
}

#[test]
fn every_position_and_time_is_restored_through_errors_and_lost_responses() {
    let (dir, node) = (scratch(), Arc::<Primary>::default());
    let (store, settings) = (Watched::open(dir.path()), settings(1));
    let backup = Backup::start(store.clone(), node.clone(), settings.clone()).unwrap();
    let count = AtomicU64::new(0);
    store.hook(move |_, _| match count.fetch_add(1, SeqCst) % 37 {
        36 => Err(Error::Store("429".into())),
        _ => Ok(()),
    });
    let (mut rng, mut states) = (StdRng::seed_from_u64(1), vec![node.commit("a", 5)]);
    while states.len() < 300 {
        // Zero pages is a removal.
        states.push(node.commit("a", rng.random_range(0..20)));
        if rng.random_bool(0.4) {
            eventually("an upload", || backup.flush(None, false, soon()).is_ok());
        }
    }
    store.hook(|_, _| Ok(()));
    flush(&backup);
    for state in &states {
        for target in [Target::Txid(state.pos.txid), Target::Time(state.time_ms)] {
            let (found, bytes) = restore(&*store, "a", target).unwrap();
            assert_eq!(found, *state);
            assert!(bytes == node.db("a").bytes_at(state.pos.txid));
        }
    }
    let catalog = Catalog::open(&*store, "a").unwrap();
    let listed = catalog.changes(Target::Newest, 1000).unwrap();
    assert!(listed.iter().rev().map(|change| change.state).eq(states));
    assert!(
        catalog.plan(Target::Newest).unwrap().downloads().len() < 40,
        "files are merged"
    );
    assert_eq!(restarts(&settings), 0);
}

#[test]
fn a_commit_costs_one_request_and_an_idle_database_none() {
    let (dir, node) = (scratch(), Arc::<Primary>::default());
    let store = Watched::open(dir.path());
    let backup = start(store.clone(), &node, 1);
    node.commit("a", 5);
    flush(&backup);
    store.requests.lock().clear();
    for _ in 0..64 {
        node.commit("a", 5);
        backup.upload(None, soon()).unwrap();
        backup.changed("a");
        backup.upload(None, soon()).unwrap();
    }
    let requests = store.requests.lock().clone();
    // A flush also asks whether the claim is still this primary's.
    let count = requests
        .iter()
        .filter(|request| !request.contains("claim"))
        .count();
    // Beside the uploads: merges, glances at the snapshot, and perhaps the writer's first look.
    assert!(count <= 64 + 3 + 4 + 7, "{requests:?}");
}

#[test]
fn a_commit_that_no_majority_has_is_not_uploaded_and_no_flush_succeeds_without_it() {
    let (dir, node) = (scratch(), Arc::<Primary>::default());
    let store = Watched::open(dir.path());
    let confirmed = node.commit("a", 5);
    node.commit("a", 5);
    node.db("a").content.lock().is_last_unconfirmed = true;
    let backup = start(store.clone(), &node, 1);
    let is_uploaded = || restore(&*store, "a", Target::Newest).is_ok_and(|it| it.0 == confirmed);
    eventually("an upload", is_uploaded);
    let until = std::time::Instant::now() + Duration::from_millis(100);
    assert!(backup.flush(None, false, until).is_err() && is_uploaded());
    std::thread::scope(|scope| {
        scope.spawn(|| flush(&backup));
        node.db("a").content.lock().is_last_unconfirmed = false;
    });
    assert_newest(&*store, &node, "a");
}

#[test]
fn a_snapshot_beside_a_writer_is_exact() {
    // In memory; straight into the snapshot; through a staged file, with one window and with many.
    for (page_count, changed_count) in [(300, 5), (2000, 0), (2000, 5), (2000, 200)] {
        let (dir, node) = (scratch(), Arc::<Primary>::default());
        let store = Watched::open(dir.path());
        node.commit("a", page_count);
        let db = node.db("a");
        db.content.lock().log.clear();
        db.pages_changed_by_reads.store(changed_count, SeqCst);
        flush(&start(store.clone(), &node, 1));
        let oldest = Catalog::open(&*store, "a")
            .unwrap()
            .oldest()
            .unwrap()
            .pos
            .txid;
        assert!(restore(&*store, "a", Target::Txid(oldest)).unwrap().1 == db.bytes_at(oldest));
        let is_staged = store
            .requests
            .lock()
            .iter()
            .any(|request| request.ends_with(".staged"));
        assert_eq!(is_staged, page_count == 2000 && changed_count > 0);
        assert_eq!(store.list("a/litefs", "").unwrap(), []);
    }
}

#[test]
fn a_gap_in_the_log_is_bridged_by_a_snapshot_and_earlier_states_stay() {
    let (dir, node) = (scratch(), Arc::<Primary>::default());
    let (store, settings) = (Watched::open(dir.path()), settings(1));
    let backup = Backup::start(store.clone(), node.clone(), settings.clone()).unwrap();
    let before = node.commit("a", 5);
    flush(&backup);
    let skipped = node.commit("a", 6);
    node.commit("a", 7);
    node.db("a").content.lock().log.clear();
    flush(&backup);
    assert_newest(&*store, &node, "a");
    assert_eq!(restarts(&settings), 1);
    assert_eq!(
        restore(&*store, "a", Target::Time(skipped.time_ms - 1))
            .unwrap()
            .0,
        before
    );
    for target in [Target::Txid(Txid(2)), Target::Time(skipped.time_ms)] {
        let refusal = restore(&*store, "a", target).unwrap_err().to_string();
        assert!(
            refusal.ends_with("Choose TXID 0000000000000001 or 0000000000000003"),
            "{refusal}"
        );
    }
}

#[test]
fn a_backup_that_has_lost_files_or_its_claim_is_not_taken_for_an_empty_one() {
    let (dir, node) = (scratch(), Arc::<Primary>::default());
    let store = Watched::open(dir.path());
    node.commit("a", 5);
    node.commit("a", 5);
    start(store.clone(), &node, 1).close(soon()).unwrap();
    let member = Contents::read(&*store)
        .unwrap()
        .unwrap()
        .databases
        .remove(0);
    assert!(member.last_state(&*store).unwrap().is_some());
    std::fs::remove_dir_all(dir.path().join("a/ltx/0")).unwrap();
    assert!(matches!(member.last_state(&*store), Err(Error::NotKept(_))));

    std::fs::remove_dir_all(dir.path().join(".litefs")).unwrap();
    assert!(matches!(
        crate::check_is_empty(&*store),
        Err(Error::Refused(_))
    ));
    let new = Arc::<Primary>::default();
    new.commit("a", 1);
    let backup = start(store.clone(), &new, 1);
    assert!(matches!(
        backup.flush(None, false, soon()),
        Err(Error::Refused(_))
    ));
    backup.flush(None, true, soon()).unwrap();
    assert_newest(&*store, &new, "a");
}

#[test]
fn a_clock_that_jumps_neither_spoils_times_nor_makes_states_expire() {
    let (dir, node) = (scratch(), Arc::<Primary>::default());
    let store = Watched::open(dir.path());
    let settings = Settings {
        retention: Some(Duration::from_secs(3600)),
        check_interval: Duration::from_millis(20),
        ..settings(1)
    };
    let backup = Backup::start(store.clone(), node.clone(), settings).unwrap();
    let first = node.commit("a", 5);
    flush(&backup);
    for error_ms in [400 * DAY_MS, -400 * DAY_MS, 0] {
        node.clock_error_ms.store(error_ms, SeqCst);
        let state = node.commit("a", 5);
        node.db("a").content.lock().log.clear();
        flush(&backup);
        let labelled_ms = restore(&*store, "a", Target::Newest).unwrap().0.time_ms;
        assert!((labelled_ms - (state.time_ms - error_ms)).abs() < 30_000);
        let verified = backup.health().verified_ms;
        eventually("a check", || {
            backup.health().verified_ms != verified || {
                node.commit("b", 1);
                flush(&backup);
                false
            }
        });
    }
    assert_eq!(
        Catalog::open(&*store, "a").unwrap().oldest().unwrap(),
        first
    );
}

#[test]
fn old_states_and_removed_databases_expire_and_the_retention_stays_restorable() {
    let (dir, node) = (scratch(), Arc::<Primary>::default());
    let store = Watched::open(dir.path());
    let settings = Settings {
        retention: Some(Duration::from_millis(400)),
        check_interval: Duration::from_millis(50),
        ..settings(1)
    };
    let backup = Backup::start(store.clone(), node.clone(), settings).unwrap();
    node.commit("idle", 5);
    node.commit("gone", 5);
    flush(&backup);
    node.commit("gone", 0);
    eventually("expiry", || {
        node.commit("a", 5);
        flush(&backup);
        let oldest = Catalog::open(&*store, "a").and_then(|catalog| catalog.oldest());
        let names = Contents::read(&*store)
            .ok()
            .flatten()
            .map(|found| Vec::from_iter(found.databases.into_iter().map(|db| db.name)));
        oldest.is_ok_and(|oldest| oldest.pos.txid.0 > 20)
            && names.is_some_and(|n| n == ["a", "idle"])
    });
    let needed_ms = node.now_ms() - 400;
    drop(backup);
    assert!(restore(&*store, "a", Target::Time(needed_ms + 400)).is_ok());
    let oldest = store.list("a/ltx/9", "").unwrap()[0].modified_ms;
    assert!(oldest <= node.now_ms() - 400, "the retention is kept");
    assert!(
        !store.list("a/ltx/0", "").unwrap()[0]
            .name
            .contains("00000002-")
    );
    assert_newest(&*store, &node, "idle");
    assert_eq!(store.list("gone/ltx/9", "").unwrap(), []);
}

#[test]
fn the_daily_check_finds_a_lost_file_and_heals_the_backup() {
    let (dir, node) = (scratch(), Arc::<Primary>::default());
    let store = Watched::open(dir.path());
    let settings = Settings {
        check_interval: Duration::from_millis(300),
        ..settings(1)
    };
    let backup = Backup::start(store.clone(), node.clone(), settings).unwrap();
    for _ in 0..3 {
        node.commit("a", 5);
        flush(&backup);
    }
    let lost = &store.list("a/ltx/0", "").unwrap()[0].name;
    std::fs::remove_file(dir.path().join("a/ltx/0").join(lost)).unwrap();
    node.commit("a", 5);
    backup.upload(None, soon()).unwrap();
    eventually("a problem", || {
        backup
            .health()
            .problem
            .is_some_and(|text| text.contains(lost))
    });
    eventually("no problem", || backup.health().problem.is_none());
    assert_newest(&*store, &node, "a");
}

#[test]
fn a_store_that_is_down_is_reported_until_it_is_back() {
    let (dir, node) = (scratch(), Arc::<Primary>::default());
    let store = Watched::open(dir.path());
    let backup = start(store.clone(), &node, 1);
    flush(&backup);
    store.hook(|_, _| Err(Error::Store("no route".into())));
    node.commit("a", 5);
    backup.changed("a");
    let is_named = |text: String| text == "a cannot be uploaded: no route";
    eventually("a problem", || {
        backup.health().problem.is_some_and(is_named)
    });
    store.hook(|_, _| Ok(()));
    eventually("no problem", || backup.health().waiting_count == 0);
    assert_eq!(backup.health().problem, None);
    assert_newest(&*store, &node, "a");
}

#[test]
fn a_database_that_is_gone_before_its_first_upload_does_not_stop_a_new_cluster() {
    let (dir, node) = (scratch(), Arc::<Primary>::default());
    let store = Watched::open(dir.path());
    let backup = start(store.clone(), &node, 1);
    flush(&backup);
    node.commit("a", 5);
    let removed = node.commit("a", 0);
    node.db("a").content.lock().log.clear();
    backup.changed("a");
    assert_eq!(
        backup.verify(None, soon()).unwrap(),
        [("a".into(), Ok(removed))]
    );
    let member = Contents::read(&*store)
        .unwrap()
        .unwrap()
        .databases
        .remove(0);
    assert_eq!(member.last_state(&*store).unwrap().unwrap().state, removed);
}

#[test]
fn a_time_between_two_snapshots_whose_uploads_are_deleted_is_refused() {
    let (dir, node) = (scratch(), Arc::<Primary>::default());
    let store = Watched::open(dir.path());
    let backup = start(store.clone(), &node, 1);
    let first = node.commit("a", 5);
    // So many bytes of changes cause a snapshot.
    for page_count in [5, 50_000] {
        node.commit("a", page_count);
        flush(&backup);
    }
    eventually("a snapshot", || {
        store.list("a/ltx/9", "").unwrap().len() == 2
    });
    std::fs::remove_dir_all(dir.path().join("a/ltx/0")).unwrap();
    assert!(restore(&*store, "a", Target::Time(first.time_ms + 1)).is_err());
    assert_newest(&*store, &node, "a");
}

#[test]
fn unknown_files_stay_untouched_after_a_restart_too() {
    let (dir, node) = (scratch(), Arc::<Primary>::default());
    let store = Watched::open(dir.path());
    store
        .put(
            "x/ltx/9/0000000000000001-0000000000000001.ltx",
            "theirs".into(),
            None,
        )
        .unwrap();
    node.commit("a", 5);
    node.commit("x", 5);
    for epoch in [1, 2] {
        let backup = start(store.clone(), &node, epoch);
        backup.flush(Some("a"), false, soon()).unwrap();
        assert!(matches!(
            backup.flush(Some("x"), false, soon()),
            Err(Error::Refused(_))
        ));
        node.commit("a", 5);
    }
    assert_eq!(store.list("x/ltx/9", "").unwrap().len(), 1);
}
