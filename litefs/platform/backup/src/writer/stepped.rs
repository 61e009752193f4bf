//! Runs writers on the test's own thread and by a simulated clock, so that a seed decides all.
//!
//! The work is that of the writer's threads, one piece at a time. A call that would wait for those
//! threads does their work instead.

use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::term::Term;
use super::{Backup, look, maintenance};

thread_local! {
    /// The start of the simulated time, and how much has passed.
    static CLOCK: Cell<Option<(Instant, Duration)>> = const { Cell::new(None) };
    /// A chore may wait for an upload. No other chore begins meanwhile.
    static IS_IN_CHORE: Cell<bool> = const { Cell::new(false) };
}

/// Gives this thread a simulated clock. Writers that it starts have no threads.
pub(crate) fn begin() {
    CLOCK.set(Some((Instant::now(), Duration::ZERO)));
    IS_IN_CHORE.set(false);
}

/// Returns the simulated time, if this thread has one.
pub(crate) fn now() -> Option<Instant> {
    CLOCK.get().map(|(start, passed)| start + passed)
}

pub(crate) fn elapsed() -> Option<Duration> {
    CLOCK.get().map(|(_, passed)| passed)
}

pub(crate) fn advance(by: Duration) {
    CLOCK.set(CLOCK.get().map(|(start, passed)| (start, passed + by)));
}

pub(crate) fn advance_to(at: Instant) {
    advance(at.saturating_duration_since(now().unwrap()));
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Thread {
    Maintenance,
    Worker,
    Look,
}

fn next(term: &Term) -> Option<(Instant, Thread)> {
    let board = term.board.lock();
    let chore = maintenance::next_step(term, &board).filter(|_| !IS_IN_CHORE.get());
    let turns = [
        chore.map(|(due, _)| (due, Thread::Maintenance)),
        board.next_due().map(|due| (due, Thread::Worker)),
        look::next_due(&board).map(|due| (due, Thread::Look)),
    ];
    turns.into_iter().flatten().min()
}

/// Does the next piece of work when it is due. Returns false if there is none before `until`.
pub(super) fn work_or_wait(term: &Arc<Term>, until: Instant) -> bool {
    let Some((due, thread)) = next(term).filter(|(due, _)| now().unwrap().max(*due) < until) else {
        advance_to(until);
        return false;
    };
    advance_to(due);
    let (mut board, now) = (term.board.lock(), now().unwrap());
    match thread {
        Thread::Maintenance => {
            let (_, step) = maintenance::next_step(term, &board).unwrap();
            drop(board);
            IS_IN_CHORE.set(true);
            maintenance::perform(term, step);
            IS_IN_CHORE.set(false);
        }
        Thread::Worker => {
            let ticket = board.take(now).unwrap();
            term.upload(&mut board, ticket);
        }
        Thread::Look => {
            let turn = look::take_turn(term, &mut board, now).unwrap();
            drop(board);
            look::perform(term, turn);
        }
    }
    // Work that makes no request must not stop the clock.
    advance(Duration::from_millis(1));
    true
}

impl Backup {
    /// Returns when this writer has work to do.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        next(&self.term).map(|(due, _)| due)
    }

    /// Runs the next upload when it is due, ahead of all other work.
    pub(crate) fn upload_next(&self) {
        let mut board = self.term.board.lock();
        if let Some(due) = board.next_due() {
            advance_to(due);
            let ticket = board.take(now().unwrap()).unwrap();
            self.term.upload(&mut board, ticket);
        }
    }

    /// Does the next piece of work, if it is due before `until`. Otherwise lets that time pass.
    pub(crate) fn work(&self, until: Instant) -> bool {
        work_or_wait(&self.term, until)
    }
}
