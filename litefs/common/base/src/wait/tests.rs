//! These waits have no recheck, so a lost wake-up shows as a timeout.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

use super::*;

const PATIENCE: Duration = Duration::from_secs(60);
const SHORT: Duration = Duration::from_millis(20);

fn only_on<const N: usize>(signals: [&Signal; N]) -> Wait<'_, N> {
    Wait::on(signals).recheck(Duration::MAX).within(PATIENCE)
}

#[tokio::test]
async fn a_thread_and_a_task_take_turns_and_lose_no_wake_up() {
    const TURNS: u64 = 5000;
    let shared = Arc::new((AtomicU64::new(0), [(); 2].map(|()| Signal::default())));
    let (other, began) = (shared.clone(), Instant::now());
    let thread = std::thread::spawn(move || {
        let (turn, [first, second]) = &*other;
        for own in (0..TURNS).step_by(2) {
            only_on([first, second])
                .block_until(|| turn.load(SeqCst) == own)
                .unwrap();
            turn.fetch_add(1, SeqCst);
            first.notify();
        }
    });
    let (turn, [first, second]) = &*shared;
    for own in (1..TURNS).step_by(2) {
        only_on([first, second])
            .until(|| turn.load(SeqCst) == own)
            .await
            .unwrap();
        turn.fetch_add(1, SeqCst);
        second.notify();
    }
    thread.join().unwrap();
    assert!(began.elapsed() < PATIENCE);
}

#[test]
fn a_change_during_a_look_causes_one_further_look() {
    let (signal, began) = (Signal::default(), Instant::now());
    let mut wait = only_on([&signal]);
    signal.notify();
    signal.notify();
    wait.block().unwrap();
    assert!(began.elapsed() < PATIENCE);
    let due = Instant::now() + SHORT;
    wait.look_at(due);
    wait.block().unwrap();
    assert!((due..began + PATIENCE).contains(&Instant::now()));
    assert_eq!(wait.look_at, None);
}

#[tokio::test]
async fn the_clock_ends_a_wait_however_often_its_signal_comes() {
    let signal = Signal::default();
    let never = || {
        signal.notify();
        false
    };
    let (wait, began) = (|| only_on([&signal]).within(SHORT), Instant::now());
    assert_eq!(wait().block_until(never), Err(WaitError::TimedOut));
    assert_eq!(wait().until(never).await, Err(WaitError::TimedOut));
    assert!(began.elapsed() >= 2 * SHORT);
}

#[tokio::test]
async fn a_signal_that_never_rests_starves_no_other_task() {
    let (signal, other) = (Signal::default(), tokio::spawn(async {}));
    let has_run = || {
        signal.notify();
        other.is_finished()
    };
    assert_eq!(only_on([&signal]).until(has_run).await, Ok(()));
}

#[test]
fn a_condition_that_holds_needs_neither_time_nor_role() {
    let (changed, is_held) = (&Signal::default(), Box::new(|| false));
    let wait = only_on([])
        .within(Duration::ZERO)
        .in_role(HeldRole { changed, is_held });
    assert_eq!(wait.block_until(|| true), Ok(()));
}

#[test]
fn the_end_of_the_role_wakes_and_ends_a_wait() {
    let (changed, has_role, began) = (&Signal::default(), AtomicBool::new(true), Instant::now());
    // The role ends just after the wait has found it held.
    let is_held = Box::new(|| {
        changed.notify();
        has_role.swap(false, SeqCst)
    });
    let wait = only_on([]).in_role(HeldRole { changed, is_held });
    assert_eq!(wait.block_until(|| false), Err(WaitError::RoleLost));
    assert!(began.elapsed() < PATIENCE);
}

#[test]
fn a_change_without_its_signal_is_found_by_the_recheck() {
    let (signal, began) = (Signal::default(), Instant::now());
    let wait = Wait::on([&signal]).within(PATIENCE);
    assert_eq!(wait.block_until(|| began.elapsed() > SHORT), Ok(()));
    assert!(began.elapsed() < PATIENCE);
}
