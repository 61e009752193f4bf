//! The times of commits that were made under a wrong clock.

#![expect(clippy::disallowed_methods, reason = "tests let time pass")]

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use super::model::*;
use crate::writer::{Backup, Node};
use crate::{Error, State, Target};

const HOUR_MS: i64 = 3_600_000;
/// A corrected time may be so late.
const MARGIN: Duration = Duration::from_millis(20);

/// Commits under an error of the clock. Returns the state with a true time just after the commit.
fn commit(node: &Primary, backup: &Backup, error_ms: i64) -> State {
    node.clock_error_ms.store(error_ms, SeqCst);
    let state = node.commit("a", 5);
    backup.changed("a");
    std::thread::sleep(MARGIN);
    let time_ms = node.now_ms() - error_ms;
    std::thread::sleep(MARGIN);
    State { time_ms, ..state }
}

/// Commits under each error while the store is down, uploads under the last, and restores by time.
#[track_caller]
fn assert_times(errors_ms: &[i64]) {
    let (dir, node) = (scratch(), Arc::<Primary>::default());
    let store = Watched::open(dir.path());
    let backup = start(store.clone(), &node, 1);
    let mut states = vec![commit(&node, &backup, 0)];
    flush(&backup);
    store.hook(|_, _| Err(Error::Store("down".into())));
    states.extend(errors_ms.iter().map(|ms| commit(&node, &backup, *ms)));
    store.hook(|_, _| Ok(()));
    flush(&backup);
    for state in states {
        let found = restore(&*store, "a", Target::Time(state.time_ms)).unwrap();
        assert_eq!(found.0.pos, state.pos, "{errors_ms:?}");
    }
}

#[test]
fn a_short_jump_back_that_the_store_never_saw_spoils_no_restore_by_time() {
    assert_times(&[-30_000, -30_000, 0]);
}

#[test]
fn a_short_jump_back_that_lasts_spoils_no_restore_by_time() {
    assert_times(&[0, -30_000, -30_000]);
}

#[test]
fn commits_that_wait_behind_one_with_a_wrong_time_keep_their_own_times() {
    assert_times(&[-HOUR_MS, 0, 0, 0]);
    assert_times(&[HOUR_MS, 0, 0, 0]);
}

#[test]
fn each_commit_gets_its_true_time_through_many_jumps() {
    assert_times(&[5000, -5000, HOUR_MS, 0, -HOUR_MS, 2 * HOUR_MS, -9000]);
}

#[test]
fn an_inherited_commit_that_seems_older_than_the_one_before_is_not_dated_early() {
    let (dir, old) = (scratch(), Arc::<Primary>::default());
    let store = Watched::open(dir.path());
    let backup = start(store.clone(), &old, 1);
    let first = commit(&old, &backup, 0);
    flush(&backup);
    drop(backup);
    old.clock_error_ms.store(-30_000, SeqCst);
    old.commit("a", 5);
    flush(&start(store.clone(), &old.replica(), 2));
    let found = restore(&*store, "a", Target::Time(first.time_ms)).unwrap();
    assert_eq!(found.0.pos, first.pos);
}
