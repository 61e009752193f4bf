//! The writer's clock and its waits. A simulation replaces both: see `stepped`.

use std::time::{Duration, Instant};

use parking_lot::MutexGuard;

use super::board::Board;
#[cfg(test)]
use super::stepped;
use super::term::Term;

/// Returns whether the writer starts threads for its work.
pub(super) fn are_used() -> bool {
    cfg_select! {
        test => stepped::now().is_none(),
        _ => true,
    }
}

pub(super) fn now() -> Instant {
    #[cfg(test)]
    if let Some(now) = stepped::now() {
        return now;
    }
    Instant::now()
}

pub(super) fn sleep(pause: Duration) {
    #[cfg(test)]
    if !are_used() {
        return stepped::advance(pause);
    }
    #[expect(clippy::disallowed_methods, reason = "the simulation replaces it")]
    std::thread::sleep(pause);
}

/// Waits for the end of a job or for a change of the standing. Returns false at `until`.
pub(super) fn await_progress(
    term: &std::sync::Arc<Term>,
    board: &mut MutexGuard<'_, Board>,
    until: Instant,
) -> bool {
    #[cfg(test)]
    if !are_used() {
        return MutexGuard::unlocked(board, || stepped::work_or_wait(term, until));
    }
    !term.progress.wait_until(board, until).timed_out()
}
