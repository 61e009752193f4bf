//! A store that loses files, archives them, or vanishes, and threads that panic.
#![expect(
    clippy::disallowed_methods,
    reason = "these renames stand for accidents"
)]

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use super::model::*;
use crate::store::{Files, Store};
use crate::writer::{Backup, Settings};
use crate::{Contents, Error, Target};

const LOSSES: [&[&str]; 4] = [&["a/ltx/9"], &["a/ltx/0"], &["a"], &["a", ".litefs"]];

fn backed_up(settings: Settings) -> (tempfile::TempDir, Arc<Watched>, Arc<Primary>, Backup) {
    let (dir, node) = (scratch(), Arc::<Primary>::default());
    let store = Watched::open(dir.path());
    let backup = Backup::start(store.clone(), node.clone(), settings).unwrap();
    node.commit("a", 5);
    node.commit("a", 5);
    flush(&backup);
    (dir, store, node, backup)
}

fn lose(dir: &tempfile::TempDir, folders: &[&str]) {
    // One step, so that the writer cannot add files during the removal.
    for (no, folder) in folders.iter().enumerate() {
        fs::rename(
            dir.path().join(folder),
            dir.path().join(format!("gone{no}")),
        )
        .unwrap();
    }
}

#[test]
fn a_flush_succeeds_only_once_lost_files_are_uploaded_again() {
    for folders in LOSSES {
        let (dir, store, node, backup) = backed_up(settings(1));
        lose(&dir, folders);
        flush(&backup);
        assert_newest(&*store, &node, "a");
        assert!(has_problem(&backup, "could not be restored"), "{folders:?}");
        backup.verify(None, soon()).unwrap();
        assert_eq!(backup.health().problem, None);
    }
}

#[test]
fn lost_files_of_an_idle_database_are_uploaded_again_by_themselves() {
    for folders in LOSSES {
        let (dir, store, node, backup) = backed_up(Settings {
            look_interval: Duration::from_millis(20),
            ..settings(1)
        });
        let end = restore(&*store, "a", Target::Newest).unwrap().0.pos;
        lose(&dir, folders);
        eventually("a new snapshot", || {
            restore(&*store, "a", Target::Newest).is_ok_and(|(state, _)| state.pos == end)
        });
        eventually("no problem", || backup.health().problem.is_none());
        assert_newest(&*store, &node, "a");
    }
}

#[test]
fn a_busy_writer_soon_notices_an_archived_snapshot() {
    let (_dir, store, node, backup) = backed_up(settings(1));
    let archived = store.list("a/ltx/9", "").unwrap().remove(0).name;
    store.hook(
        move |kind, key| match kind == "read" && key.ends_with(&archived) {
            true => Err(Error::Refused("archived".into())),
            false => Ok(()),
        },
    );
    for _ in 0..16 {
        node.commit("a", 5);
        backup.upload(None, soon()).unwrap();
    }
    eventually("a new snapshot", || {
        restore(&*store, "a", Target::Newest).is_ok()
    });
    assert!(has_problem(&backup, "archived"));
}

#[test]
fn a_look_finds_the_loss_of_an_upload_without_pages() {
    let (_dir, store, node, backup) = backed_up(settings(1));
    drop(backup);
    let backup = start(store.clone(), &node, 2);
    flush(&backup);
    let fence = store.list("a/ltx/0", "").unwrap().pop().unwrap().name;
    store.delete(&[format!("a/ltx/0/{fence}")]).unwrap();
    flush(&backup);
    node.commit("a", 5);
    backup.upload(None, soon()).unwrap();
    assert_newest(&*store, &node, "a");
}

#[test]
fn an_archived_snapshot_hides_no_state_after_the_next_one() {
    let (_dir, store, node, backup) = backed_up(Settings {
        retention: Some(Duration::from_secs(2)),
        ..settings(1)
    });
    let archived = store.list("a/ltx/9", "").unwrap().remove(0).name;
    // A quarter of the retention after the first snapshot, a commit asks for another one.
    eventually("a snapshot", || {
        node.commit("a", 5);
        flush(&backup);
        store.list("a/ltx/9", "").unwrap().last().unwrap().name != archived
    });
    drop(backup);
    store.hook(
        move |kind, key| match kind == "read" && key.ends_with(&archived) {
            true => Err(Error::Refused("archived".into())),
            false => Ok(()),
        },
    );
    let (newest, _) = restore(&*store, "a", Target::Newest).unwrap();
    for target in [Target::Txid(newest.pos.txid), Target::Time(newest.time_ms)] {
        assert_eq!(restore(&*store, "a", target).unwrap().0, newest);
    }
}

#[test]
fn an_archived_snapshot_between_two_others_hides_only_the_states_that_need_it() {
    let (_dir, store, node, backup) = backed_up(Settings {
        retention: Some(Duration::from_secs(2)),
        ..settings(1)
    });
    store.hook(|kind, _| match kind {
        "delete" => Err(Error::Store("nothing expires in this test".into())),
        _ => Ok(()),
    });
    let mut states = vec![node.db("a").content.lock().end()];
    eventually("three snapshots", || {
        states.push(node.commit("a", 5));
        flush(&backup);
        store.list("a/ltx/9", "").unwrap().len() >= 3
    });
    drop(backup);
    let archived = store.list("a/ltx/9", "").unwrap().remove(1).name;
    store.hook(
        move |kind, key| match kind == "read" && key.ends_with(&archived) {
            true => Err(Error::Refused("archived".into())),
            false => Ok(()),
        },
    );
    let last = states[states.len() - 1];
    for state in &states {
        for target in [Target::Txid(state.pos.txid), Target::Time(state.time_ms)] {
            match restore(&*store, "a", target) {
                // Several commits may have one time.
                Ok((found, _)) => assert!(found.pos.txid >= state.pos.txid, "{target:?}"),
                Err(error) => {
                    assert_eq!(error, Error::Refused("archived".into()), "{target:?}");
                    assert_ne!(*state, last, "{target:?}");
                }
            }
        }
    }
}

#[test]
fn a_store_that_cannot_be_looked_at_is_a_problem_without_a_commit() {
    let (_dir, store, _node, backup) = backed_up(Settings {
        look_interval: Duration::from_millis(20),
        ..settings(1)
    });
    store.hook(|_, _| Err(Error::Store("403".into())));
    eventually("a problem", || has_problem(&backup, "403"));
    store.hook(|_, _| Ok(()));
    eventually("no problem", || backup.health().problem.is_none());
}

#[test]
fn a_look_at_a_small_idle_database_takes_eight_requests() {
    let (_dir, store, _node, backup) = backed_up(settings(1));
    // The writer's own first look may fall into one of the tries.
    let takes_eight = || {
        store.requests.lock().clear();
        flush(&backup);
        store.requests.lock().len() == 8
    };
    assert!(litefs_testkit::best_of(20, "a look alone", takes_eight));
}

#[test]
fn a_directory_that_has_vanished_is_not_created_again() {
    let (dir, node) = (scratch(), Arc::<Primary>::default());
    let (root, aside) = (dir.path().join("share"), dir.path().join("aside"));
    let store = Watched::open(&root);
    let backup = start(store.clone(), &node, 1);
    node.commit("a", 5);
    flush(&backup);
    fs::rename(&root, &aside).unwrap();
    node.commit("a", 5);
    let location = format!("file://{}", root.display()).parse().unwrap();
    let restarted = start(crate::store::open(&location, true).unwrap(), &node, 2);
    for backup in [&backup, &restarted] {
        let refusal = backup.flush(None, false, soon()).unwrap_err();
        assert!(refusal.to_string().contains("has vanished"), "{refusal}");
    }
    assert!(!root.exists());
    drop(backup);
    fs::rename(&aside, &root).unwrap();
    eventually("an upload", || restarted.flush(None, false, soon()).is_ok());
    assert_newest(&*store, &node, "a");
}

#[test]
fn a_young_backup_without_its_snapshot_fills_no_cluster() {
    for folder in ["a/ltx/9", "a"] {
        let (dir, store, _node, backup) = backed_up(settings(1));
        let member = Contents::read(&*store)
            .unwrap()
            .unwrap()
            .databases
            .remove(0);
        drop(backup);
        lose(&dir, &[folder]);
        assert!(matches!(member.last_state(&*store), Err(Error::NotKept(_))));
    }
}

#[test]
fn a_panic_while_the_claim_is_taken_ends_no_thread() {
    let (dir, node) = (scratch(), Arc::<Primary>::default());
    let (store, has_panicked) = (Watched::open(dir.path()), AtomicBool::new(false));
    store.hook(move |_, _| {
        assert!(has_panicked.swap(true, SeqCst), "the test panics once");
        Ok(())
    });
    node.commit("a", 5);
    let _backup = start(store.clone(), &node, 1);
    let reader = Watched::open(dir.path());
    eventually("an upload", || {
        restore(&*reader, "a", Target::Newest).is_ok()
    });
}

#[test]
fn a_database_whose_files_were_lost_does_not_pass_for_a_new_one() {
    let (dir, store, node, backup) = backed_up(settings(1));
    let before = Target::Time(node.db("a").content.lock().end().time_ms);
    node.commit("a", 5);
    flush(&backup);
    node.db("a").content.lock().log.clear();
    lose(&dir, &["a"]);
    node.commit("new", 5);
    flush(&backup);
    let began_after = |db| crate::Catalog::open(&*store, db)?.began_after(before);
    assert_eq!(
        (began_after("a"), began_after("new")),
        (Ok(false), Ok(true))
    );
}
